//! The table of tokens, revocations and quotas. A bare state keeps its index too.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::digest::RecordSum;
use super::{Sandbox, State};
use crate::access::{Credential, Isolation, Principal, Quota, Token, TokenProof, TokenState};
use crate::encoding::digest_of;
use crate::ids::{Digest, Label, Timestamp};
use crate::network::NetworkMode;
use crate::rejection::Rejection;

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct AccessTable {
    secured: bool,
    tokens: OrdMap<Label, Arc<Token>>,
    revocations: OrdMap<SmolStr, Timestamp>,
    quotas: OrdMap<Label, Quota>,
    token_hashes: OrdMap<[u8; 32], Arc<Token>>,
}

/// A record of the table, as snapshots store it. Variants are append-only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum AccessRecord {
    Secured,
    Token(Arc<Token>),
    Revocation(SmolStr, Timestamp),
    Quota(Label, Quota),
}

impl AccessRecord {
    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("access", self))
    }
}

impl AccessTable {
    pub(crate) fn records(&self) -> impl Iterator<Item = AccessRecord> {
        let revocations =
            self.revocations.iter().map(|(who, time)| AccessRecord::Revocation(who.clone(), *time));
        let quotas =
            self.quotas.iter().map(|(namespace, quota)| AccessRecord::Quota(namespace.clone(), *quota));
        let tokens = self.tokens.values().cloned().map(AccessRecord::Token);
        self.secured
            .then_some(AccessRecord::Secured)
            .into_iter()
            .chain(tokens)
            .chain(revocations)
            .chain(quotas)
    }

    pub(super) fn add_to(&self, sum: &mut RecordSum) {
        self.records().for_each(|record| sum.add(record.digest()));
    }
}

impl State {
    /// Whether the cluster requires credentials.
    pub fn is_secured(&self) -> bool {
        self.access.secured
    }

    /// A token by its name.
    pub fn token(&self, name: &Label) -> Option<&Token> {
        self.access.tokens.get(name).map(Arc::as_ref)
    }

    /// A token by [the hash of its proof](TokenProof::hash).
    pub(crate) fn token_with_hash(&self, hash: &Digest) -> Option<&Token> {
        self.access.token_hashes.get(&hash.0).map(Arc::as_ref)
    }

    /// All tokens, by name.
    pub fn tokens(&self) -> impl ExactSizeIterator<Item = &Token> {
        self.access.tokens.values().map(Arc::as_ref)
    }

    /// Whether a token works at `now`. A token of a backup may have been revoked after the backup was taken.
    pub fn token_state(&self, token: &Token, now: Timestamp) -> TokenState {
        if token.expires.is_some_and(|expires| expires <= now) {
            TokenState::Expired
        } else if self.unconfirmed_restore().is_some_and(|restored| token.created <= restored.time) {
            TokenState::Disabled
        } else if token.is_used_up() {
            TokenState::Used
        } else {
            TokenState::Active
        }
    }

    /// The token that `proof` belongs to.
    ///
    /// # Errors
    /// [`Rejection::Unauthenticated`] if there is none, or it does not work at `now`.
    pub fn authenticate(&self, proof: &TokenProof, now: Timestamp) -> Result<&Token, Rejection> {
        let why = match self.token_with_hash(&proof.hash()).map(|token| (token, self.token_state(token, now)))
        {
            Some((token, TokenState::Active | TokenState::Used)) => return Ok(token),
            Some((token, TokenState::Expired)) => {
                format!("token {} has expired; ask an admin for a new one", token.spec.name)
            }
            Some((token, TokenState::Disabled)) => format!(
                "token {} comes from a backup, and is disabled until `sandkeeper cluster confirm-restore` is run with \
                 an admin certificate",
                token.spec.name
            ),
            None => {
                "the token is unknown to this cluster, or was revoked; ask an admin for a new one".to_owned()
            }
        };
        Err(Rejection::Unauthenticated(why))
    }

    /// Checks that a principal's credential is still valid at `now`, and that a token gives what the principal claims.
    ///
    /// # Errors
    /// [`Rejection::Unauthenticated`].
    pub fn check_principal(&self, principal: &Principal, now: Timestamp) -> Result<(), Rejection> {
        let why = match &principal.credential {
            Credential::Token(proof) if self.authenticate(proof, now)?.backs(principal) => return Ok(()),
            Credential::Token(_) => "the principal does not match its token".to_owned(),
            Credential::Certificate { identity, enrolled } if !self.is_revoked(identity, *enrolled) => {
                return Ok(());
            }
            Credential::Certificate { identity, .. } => format!("the certificate of {identity} was revoked"),
        };
        Err(Rejection::Unauthenticated(why))
    }

    /// Whether a certificate is revoked. `identity` is a path such as `agent/worker-1`.
    pub fn is_revoked(&self, identity: &str, enrolled: Timestamp) -> bool {
        self.access.revocations.get(identity).is_some_and(|revoked| enrolled <= *revoked)
    }

    /// Each revoked identity, with the time of its last revocation.
    pub fn revocations(&self) -> impl ExactSizeIterator<Item = (&str, Timestamp)> {
        self.access.revocations.iter().map(|(identity, time)| (identity.as_str(), *time))
    }

    /// The quota of a namespace, if it has any limit.
    pub fn quota(&self, namespace: &Label) -> Option<Quota> {
        self.access.quotas.get(namespace).copied()
    }

    /// All quotas, by namespace.
    pub fn quotas(&self) -> impl ExactSizeIterator<Item = (&Label, &Quota)> {
        self.access.quotas.iter()
    }

    /// Checks that a principal has the grants for running its own programs in a sandbox, which somebody else may have
    /// created.
    ///
    /// # Errors
    /// [`Rejection::PermissionDenied`].
    pub fn may_enter(&self, principal: &Principal, sandbox: &Sandbox) -> Result<(), Rejection> {
        let (template, held) = (&sandbox.spec.template, &sandbox.status.held);
        let Some(needed) = principal.grants.isolation() else { return Ok(()) };
        let on_host = template.isolation.is_none() && template.image.is_empty() && {
            let mut agents = held.iter().filter_map(|held| self.agent(&held.agent));
            held.is_empty() || agents.any(|agent| !agent.spec.effective_capabilities().isolates())
        };
        let on_host_network = template.network.mode == Some(NetworkMode::Host)
            || held.iter().any(|held| held.connection.mode == NetworkMode::Host);
        let (what, grant) = match needed {
            _ if on_host => ("runs directly on its host", "process"),
            Isolation::RuntimeAndNetwork if on_host_network => ("uses its host's network", "host-network"),
            _ => return Ok(()),
        };
        let name = &sandbox.spec.name;
        Err(Rejection::PermissionDenied(format!("{name} {what}, and {principal} lacks the grant `{grant}`")))
    }

    /// Inserts a record, or replaces the one with its key. Returns whether it is new.
    pub(crate) fn put_access(&mut self, record: &AccessRecord) -> bool {
        self.sum.add(|| record.digest());
        let table = &mut self.access;
        let old = match record {
            AccessRecord::Secured => {
                std::mem::replace(&mut table.secured, true).then_some(AccessRecord::Secured)
            }
            AccessRecord::Token(token) => {
                table.token_hashes.insert(token.spec.hash.0, Arc::clone(token));
                table.tokens.insert(token.spec.name.clone(), Arc::clone(token)).map(AccessRecord::Token)
            }
            AccessRecord::Revocation(who, time) => table
                .revocations
                .insert(who.clone(), *time)
                .map(|old| AccessRecord::Revocation(who.clone(), old)),
            AccessRecord::Quota(namespace, quota) => table
                .quotas
                .insert(namespace.clone(), *quota)
                .map(|old| AccessRecord::Quota(namespace.clone(), old)),
        };
        old.inspect(|old| self.sum.remove(|| old.digest())).is_none()
    }

    /// Removes a token and returns it.
    pub(crate) fn take_token(&mut self, name: &Label) -> Option<Arc<Token>> {
        let old = self.access.tokens.remove(name)?;
        self.access.token_hashes.remove(&old.spec.hash.0);
        self.sum.remove(|| AccessRecord::Token(Arc::clone(&old)).digest());
        Some(old)
    }

    pub(crate) fn remove_quota(&mut self, namespace: &Label) {
        if let Some(old) = self.access.quotas.remove(namespace) {
            self.sum.remove(|| AccessRecord::Quota(namespace.clone(), old).digest());
        }
    }
}
