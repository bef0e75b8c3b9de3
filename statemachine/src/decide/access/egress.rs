//! Sets and deletes secrets, and stores the interception authority.

use std::sync::Arc;

use super::policies::{Decided, EgressDecision};
use crate::access::{AccessEvent, EgressAuthority, EgressCommand, EgressEvent, NewSecret, Secret};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::limits::{MAX_EARLIER_AUTHORITIES, MAX_SECRETS, MAX_SECRETS_OF_NAMESPACE, check_secret_labels};
use crate::rejection::Rejection;
use crate::values::ids::Label;

impl Draft {
    pub(super) fn decide_egress(
        &mut self,
        cause: &mut Cause,
        command: &EgressCommand,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let decided = match command {
            EgressCommand::SetSecret(new) => Some(self.set_secret(new, context)?),
            EgressCommand::DeleteSecret { namespace, name } => {
                self.secret_named(namespace, name)?;
                let event = EgressEvent::SecretDeleted { namespace: namespace.clone(), name: name.clone() };
                Some(EgressDecision { event, reason: format!("secret {name}") })
            }
            EgressCommand::SetPolicy { namespace, rules: Some(rules) } => {
                self.set_policy(namespace, rules)?
            }
            EgressCommand::SetPolicy { namespace, rules: None } => self.delete_policy(namespace)?,
            EgressCommand::SetDefaultPolicy(rules) => self.set_default_policy(rules.as_ref())?,
            EgressCommand::Exempt(namespace) => self.exempt(namespace)?,
            EgressCommand::RotateAuthority(authority) => self.rotate_authority(authority)?,
            EgressCommand::SetAuthority(authority) => self.set_authority(authority),
        };
        if let Some(EgressDecision { event, reason }) = decided {
            self.push_access(cause, AccessEvent::Egress(event), reason);
        }
        Ok(Outcome::Done)
    }

    fn set_secret(
        &self,
        new: &NewSecret,
        context: &mut dyn DecisionContext,
    ) -> Result<EgressDecision, Rejection> {
        let NewSecret { namespace, name, sealed, labels, replaces_labels, must_be_new, expected_id } =
            new.clone();
        check_secret_labels(&labels).map_err(Rejection::Invalid)?;
        let old = self.state().secret(&namespace, &name);
        let now = self.next_time();
        if expected_id.is_some() && expected_id != old.map(|old| old.id) {
            return Err(Rejection::SecretNotFound { namespace, name });
        }
        let secret = match old {
            Some(_) if must_be_new => return Err(Rejection::SecretExists(name)),
            Some(old) => {
                let labels = if replaces_labels { labels } else { old.labels.clone() };
                Secret { version: old.version + 1, updated: now, labels, sealed, ..old.clone() }
            }
            None => {
                self.check_secret_limits(&namespace)?;
                let id = context.new_uuid();
                Secret { namespace, name, id, version: 1, created: now, updated: now, labels, sealed }
            }
        };
        let reason = format!("secret {}: version {}", secret.name, secret.version);
        Ok(EgressDecision { event: EgressEvent::SecretSet(Arc::new(secret)), reason })
    }

    fn check_secret_limits(&self, namespace: &Label) -> Result<(), Rejection> {
        let own = self.state().secrets_in(namespace).count();
        let total = self.state().secret_count();
        if own >= MAX_SECRETS_OF_NAMESPACE {
            return Err(Rejection::FailedPrecondition(format!(
                "namespace {namespace} has reached its limit of {MAX_SECRETS_OF_NAMESPACE} secrets; delete some"
            )));
        }
        if total >= MAX_SECRETS {
            let text = format!("the limit of {MAX_SECRETS} secrets is reached; delete some");
            return Err(Rejection::FailedPrecondition(text));
        }
        self.check_share("secrets", total as u64 + 1, MAX_SECRETS as u64, |_| own as u64)
    }

    fn rotate_authority(&self, new: &EgressAuthority) -> Decided {
        if self.state().egress_authority().is_none_or(|old| old.certificate == new.certificate) {
            return Ok(self.set_authority(new));
        }
        if self.state().earlier_authorities().count() >= MAX_EARLIER_AUTHORITIES {
            return Err(Rejection::FailedPrecondition(format!(
                "sandboxes still trust {MAX_EARLIER_AUTHORITIES} earlier authorities, which is the limit; restart those \
                 that `sandkeeper egress authority list` shows"
            )));
        }
        Ok(Some(EgressDecision {
            event: EgressEvent::AuthorityRotated(Arc::new(new.clone())),
            reason: "replaced by a new one".to_owned(),
        }))
    }

    fn set_authority(&self, new: &EgressAuthority) -> Option<EgressDecision> {
        let reason = match self.state().egress_authority() {
            None => "created, and encrypted with the secrets key",
            Some(old) if old.certificate == new.certificate && old != new => {
                "the same authority, encrypted with the new secrets key"
            }
            Some(_) => return None,
        };
        Some(EgressDecision {
            event: EgressEvent::AuthoritySet(Arc::new(new.clone())),
            reason: reason.to_owned(),
        })
    }
}
