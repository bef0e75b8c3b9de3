//! Decisions about access: who may give a command, grants, quotas, tokens, revocations, issuers, owners, SSH keys,
//! secrets and egress policies.

mod authorize;
mod egress;
mod grants;
mod issuers;
mod logins;
mod owners;
mod policies;
mod quotas;
mod reach;
mod rules;
mod shares;
mod ssh;
mod ssh_owners;
mod tokens;

use smol_str::SmolStr;

use crate::access::{
    AccessCommand, AccessEvent, Credential, PeopleCommand, PeopleEvent, ProtectionChange, Reencryption,
    SshKeyOrigin,
};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::{MAX_IDENTITY_BYTES, MAX_KEPT_TOKENS, MAX_REVOCATIONS};
use crate::rejection::Rejection;
use crate::values::ids::{Label, Timestamp};

impl Draft {
    pub(super) fn decide_access(
        &mut self,
        cause: &mut Cause,
        command: &AccessCommand,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        match command {
            AccessCommand::CreateToken { spec, ttl } => self.create_token(cause, spec, *ttl),
            AccessCommand::RevokeToken(name) => self.revoke_token(cause, name),
            AccessCommand::Join { id, key, is_member } => self.join(cause, id, *key, *is_member),
            AccessCommand::RevokeCertificates { identity } => self.revoke_certificates(cause, identity),
            AccessCommand::Secure { keep } => self.secure(cause, keep),
            AccessCommand::SetQuota { namespace, change } => self.set_quota(cause, namespace, *change),
            AccessCommand::ChangeQuota { namespace, change } => {
                self.change_quota(cause, namespace.as_ref(), change.as_deref())
            }
            AccessCommand::RotateToken { name, hash, overlap, ttl } => {
                self.rotate_token(cause, name, *hash, *overlap, *ttl)
            }
            AccessCommand::SetSigningKey { sealed, replaces } => {
                self.set_signing_key(cause, sealed, replaces.as_deref())
            }
            AccessCommand::Reencrypt(records) => Ok(self.reencrypt(cause, records)),
            AccessCommand::Protect(change) => Ok(self.protect(cause, change)),
            AccessCommand::People(command) => self.decide_people(cause, command),
            AccessCommand::Ssh(command) => self.decide_ssh(cause, command),
            AccessCommand::Egress(command) => self.decide_egress(cause, command, context),
        }
    }

    fn decide_people(&mut self, cause: &mut Cause, command: &PeopleCommand) -> Result<Outcome, Rejection> {
        match command {
            PeopleCommand::SignIn(sign_in) => return self.sign_in(sign_in),
            PeopleCommand::AddIssuer(issuer) => self.add_issuer(cause, issuer)?,
            PeopleCommand::UpdateIssuer(issuer) => self.update_issuer(cause, issuer)?,
            PeopleCommand::DeleteIssuer(name) => self.delete_issuer(cause, name)?,
            PeopleCommand::Offboard { owner, keep } => self.offboard(cause, owner, keep)?,
            PeopleCommand::Unblock(subject) => self.unblock(cause, subject),
            PeopleCommand::Transfer { resource, owner } => self.transfer(cause, resource, owner.as_ref())?,
            PeopleCommand::SetPrivate { namespace, is_private } => {
                self.set_private(cause, namespace, *is_private)?
            }
            PeopleCommand::RecordUses(names) => self.record_uses(names),
        }
        Ok(Outcome::Done)
    }

    fn push_people(&mut self, cause: &mut Cause, event: PeopleEvent, reason: String) {
        self.push_access(cause, AccessEvent::People(event), reason);
    }

    fn push_access(&mut self, cause: &mut Cause, event: AccessEvent, reason: String) {
        self.push(cause, Subject::default(), 0, EventKind::Access(Box::new(event)), reason);
    }

    fn reencrypt(&mut self, cause: &mut Cause, records: &[Reencryption]) -> Outcome {
        let unchanged = records.iter().filter(|new| new.fits(&self.state().sealed_values(&new.record)));
        let records: Vec<_> = unchanged.cloned().collect();
        if !records.is_empty() {
            let reason = format!("records: {}", records.len());
            self.push_access(cause, AccessEvent::Reencrypted(records), reason);
        }
        Outcome::Done
    }

    fn protect(&mut self, cause: &mut Cause, change: &ProtectionChange) -> Outcome {
        let reason = match change {
            ProtectionChange::Hardened(true) => "machines that join are hardened".to_owned(),
            ProtectionChange::Hardened(false) => "machines that join are not hardened".to_owned(),
            ProtectionChange::KeysSaved(_) => "the keys of the CA are saved".to_owned(),
            ProtectionChange::Escrowed { current_key, .. } => {
                format!("backups carry the secrets keys, of which {current_key} encrypts")
            }
        };
        let before = self.state().protection();
        if before.clone().after(change) != before {
            self.push_access(cause, AccessEvent::ProtectionChanged(change.clone()), reason);
        }
        Outcome::Done
    }

    pub(super) fn revoke_certificates(
        &mut self,
        cause: &mut Cause,
        identity: &SmolStr,
    ) -> Result<Outcome, Rejection> {
        if identity.is_empty() || identity.len() > MAX_IDENTITY_BYTES {
            return Err(Rejection::invalid("identity", format!("must have 1 to {MAX_IDENTITY_BYTES} bytes")));
        }
        // Any revocation of the identity covers the earliest time.
        let is_known = self.state().is_revoked(identity, Timestamp(i64::MIN));
        if !is_known && self.state().revocations().len() >= MAX_REVOCATIONS {
            return Err(Rejection::FailedPrecondition(format!(
                "the limit of {MAX_REVOCATIONS} revoked identities is reached; rotate the CA instead"
            )));
        }
        let event = AccessEvent::CertificatesRevoked { identity: identity.clone() };
        let keys = self.ssh_keys_removed_with(Some(&SshKeyOrigin::Certificate(identity.clone())));
        self.push_access(cause, event, format!("certificates of {identity}{keys}"));
        Ok(Outcome::Done)
    }

    fn secure(&mut self, cause: &mut Cause, keep: &[Label]) -> Result<Outcome, Rejection> {
        if self.state().is_secured() {
            return Ok(Outcome::TokensRevoked(Vec::new()));
        }
        if keep.len() > MAX_KEPT_TOKENS {
            return Err(Rejection::invalid(
                "keep_tokens",
                format!("must have at most {MAX_KEPT_TOKENS} names"),
            ));
        }
        if let Some(unknown) = keep.iter().find(|name| self.state().token(name).is_none()) {
            return Err(Rejection::TokenNotFound(unknown.clone()));
        }
        // The caller must not lock itself out.
        if let Some(caller) = &self.principal
            && matches!(caller.credential, Credential::Token(_))
            && !keep.iter().any(|name| name.as_str() == caller.name)
        {
            return Err(Rejection::FailedPrecondition(format!(
                "securing the cluster would revoke the token that you are using; add --keep-token {}, or use an admin \
                 certificate",
                caller.name
            )));
        }
        if keep.iter().any(|name| self.state().token(name).is_some_and(|token| token.login.is_some())) {
            return Err(Rejection::FailedPrecondition(
                "a login cannot be kept, because securing the cluster deletes its issuer; use a token or an admin \
                 certificate"
                    .to_owned(),
            ));
        }
        let revoked = self.state().tokens_other_than(keep);
        let reason = format!(
            "tokens kept: {}, revoked: {}{}",
            self.state().tokens().len() - revoked.len(),
            revoked.len(),
            self.ssh_keys_removed_with(None)
        );
        self.push_access(cause, AccessEvent::Secured { kept: keep.to_vec() }, reason);
        Ok(Outcome::TokensRevoked(revoked))
    }
}
