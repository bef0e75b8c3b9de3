//! Folds events about tokens, revocations and quotas.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::access::{AccessEvent, Quota, Token};
use crate::ids::{Label, Timestamp};
use crate::state::{AccessRecord, State};

impl State {
    pub(super) fn apply_to_access(&mut self, event: &AccessEvent, time: Timestamp) {
        let record = match event {
            AccessEvent::TokenCreated { spec, expires } => {
                assert!(self.token(&spec.name).is_none(), "token {} is created twice", spec.name);
                let token =
                    Token { spec: spec.clone(), created: time, expires: *expires, joined: Vec::new() };
                AccessRecord::Token(token.into())
            }
            AccessEvent::TokenRevoked(name) => return drop(self.existing_token(name)),
            AccessEvent::JoinTokenUsed { token, joined } => {
                let mut token = self.existing_token(token);
                Arc::make_mut(&mut token).joined.push(joined.clone());
                AccessRecord::Token(token)
            }
            AccessEvent::CertificatesRevoked { identity } => AccessRecord::Revocation(identity.clone(), time),
            AccessEvent::Secured { kept } => {
                for name in self.tokens_other_than(kept) {
                    self.take_token(&name);
                }
                AccessRecord::Secured
            }
            AccessEvent::QuotaSet { namespace, quota } if *quota == Quota::default() => {
                return self.remove_quota(namespace);
            }
            AccessEvent::QuotaSet { namespace, quota } => AccessRecord::Quota(namespace.clone(), *quota),
        };
        self.put_access(&record);
    }

    /// The names of the tokens that are not in `kept`.
    pub(crate) fn tokens_other_than(&self, kept: &[Label]) -> Vec<Label> {
        let kept: BTreeSet<_> = kept.iter().collect();
        self.tokens().map(|token| &token.spec.name).filter(|name| !kept.contains(name)).cloned().collect()
    }

    /// Takes a token out of the state.
    fn existing_token(&mut self, name: &Label) -> Arc<Token> {
        let token = self.take_token(name);
        token
            .unwrap_or_else(|| panic!("event {} refers to token {name}, which does not exist", self.revision))
    }
}
