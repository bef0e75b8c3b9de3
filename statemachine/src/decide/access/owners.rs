//! Offboards owners, transfers their resources, and makes namespaces private.

use crate::access::{Credential, PeopleEvent, Resource};
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::people::MAX_BLOCKED_SUBJECTS;
use crate::limits::{MAX_KEPT_TOKENS, MAX_QUOTAS};
use crate::rejection::Rejection;
use crate::state::{Credentials, Sandbox, Volume};
use crate::values::ids::{Label, Revision};
use crate::values::owner::Owner;
use crate::volume::VolumeSubject;

impl Draft {
    pub(super) fn offboard(
        &mut self,
        cause: &mut Cause,
        owner: &Owner,
        keep: &[Label],
    ) -> Result<(), Rejection> {
        let state = self.state();
        if keep.len() > MAX_KEPT_TOKENS {
            return Err(Rejection::invalid(
                "keep_tokens",
                format!("must have at most {MAX_KEPT_TOKENS} names"),
            ));
        }
        for name in keep {
            let token = state.token(name).ok_or_else(|| Rejection::TokenNotFound(name.clone()))?;
            if token.owner().is(owner) {
                return Err(Rejection::invalid(
                    "keep_tokens",
                    format!("cannot keep {name}, which is the owner's own"),
                ));
            }
        }
        let Credentials { tokens, ssh_keys } = state.credentials_of(owner, keep);
        // The caller must not lock itself out.
        if self.owner.as_ref().is_some_and(|caller| caller.is(owner)) {
            return Err(Rejection::FailedPrecondition(
                "you cannot offboard yourself; ask another admin".to_owned(),
            ));
        }
        if let Some(caller) = &self.principal
            && matches!(caller.credential, Credential::Token(_))
            && tokens.iter().any(|token| token.spec.name.as_str() == caller.name)
        {
            return Err(Rejection::FailedPrecondition(format!(
                "offboarding {owner} would revoke the token that you are using; add --keep-token {}, or use other \
                 credentials",
                caller.name
            )));
        }
        let blocks = owner.issuer().is_some() && state.blocked_since(owner).is_none();
        if blocks && state.blocked_subjects().len() >= MAX_BLOCKED_SUBJECTS {
            return Err(Rejection::FailedPrecondition(format!(
                "the limit of {MAX_BLOCKED_SUBJECTS} blocked subjects is reached; unblock some that their provider has \
                 deleted"
            )));
        }
        let changes_state = blocks || !tokens.is_empty() || !ssh_keys.is_empty();
        let reason =
            format!("{owner}, tokens revoked: {}, SSH keys removed: {}", tokens.len(), ssh_keys.len());
        if let Some(identity) = owner.certificate_identity() {
            self.revoke_certificates(cause, &identity.into())?;
        }
        if changes_state {
            self.push_people(
                cause,
                PeopleEvent::Offboarded { owner: owner.clone(), kept: keep.to_vec() },
                reason,
            );
        }
        Ok(())
    }

    pub(super) fn unblock(&mut self, cause: &mut Cause, subject: &Owner) {
        if self.state().blocked_since(subject).is_some() {
            self.push_people(cause, PeopleEvent::Unblocked(subject.clone()), subject.to_string());
        }
    }

    pub(super) fn set_private(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        is_private: bool,
    ) -> Result<(), Rejection> {
        if self.state().is_private(namespace) == is_private {
            return Ok(());
        }
        if is_private && self.state().private_namespaces().len() >= MAX_QUOTAS {
            let text = format!("the limit of {MAX_QUOTAS} private namespaces is reached; share some");
            return Err(Rejection::FailedPrecondition(text));
        }
        let reason = format!("namespace {namespace}: {}", if is_private { "private" } else { "shared" });
        self.push_people(cause, PeopleEvent::PrivacySet { namespace: namespace.clone(), is_private }, reason);
        Ok(())
    }

    pub(super) fn transfer(
        &mut self,
        cause: &mut Cause,
        resource: &Resource,
        owner: Option<&Owner>,
    ) -> Result<(), Rejection> {
        let state = self.state();
        match resource {
            Resource::Sandbox(id) => {
                let sandbox = state.sandbox(id).ok_or_else(|| Rejection::SandboxNotFound(id.to_string()))?;
                self.transfer_sandbox(cause, &sandbox.clone(), owner)?;
            }
            Resource::Volume(name) => {
                let volume =
                    state.volume_named(name).ok_or_else(|| Rejection::VolumeNotFound(name.clone()))?;
                if let Some(holder) = volume.holder.as_ref().and_then(|holder| state.sandbox(holder)) {
                    return Err(Rejection::FailedPrecondition(format!(
                        "volume {name} belongs to sandbox {}; transfer the sandbox, which includes its volumes",
                        holder.spec.name.name
                    )));
                }
                self.transfer_volume(cause, &volume.clone(), owner);
            }
            Resource::Snapshot(name) => {
                let snapshot = state
                    .volume_snapshot_named(name)
                    .ok_or_else(|| Rejection::SnapshotNotFound(name.clone()))?;
                let snapshot = snapshot.clone();
                let subject = Subject::of_volume(VolumeSubject::Snapshot(snapshot.id, snapshot.name));
                self.push_owner(cause, subject, snapshot.revision, snapshot.owner.as_ref(), owner);
            }
        }
        Ok(())
    }

    pub(super) fn transfer_sandbox(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        owner: Option<&Owner>,
    ) -> Result<(), Rejection> {
        let spec = &sandbox.spec;
        if spec.template.is_warm() || spec.template.is_one_off() {
            let text =
                format!("cannot transfer {}: it is a warm instance, or runs a job or a build", spec.name);
            return Err(Rejection::FailedPrecondition(text));
        }
        let subject = Subject::of_sandbox(&sandbox.id, &spec.name, sandbox.status.agent.clone());
        self.push_owner(cause, subject, sandbox.status.revision, sandbox.owner(), owner);
        // Whoever enters the sandbox reads its volumes anyway.
        for volume in self.state().volumes_of(sandbox).cloned().collect::<Vec<_>>() {
            self.transfer_volume(cause, &volume, owner);
        }
        Ok(())
    }

    fn transfer_volume(&mut self, cause: &mut Cause, volume: &Volume, owner: Option<&Owner>) {
        let subject = Subject::of_volume(VolumeSubject::Volume(volume.id, volume.name.clone()));
        self.push_owner(cause, subject, volume.revision, volume.owner.as_ref(), owner);
    }

    fn push_owner(
        &mut self,
        cause: &mut Cause,
        subject: Subject,
        previous: Revision,
        old: Option<&Owner>,
        new: Option<&Owner>,
    ) {
        if old.map(Owner::id) != new.map(Owner::id) {
            let name = |owner: Option<&Owner>| owner.map_or_else(|| "nobody".to_owned(), ToString::to_string);
            let reason = format!("from {} to {}", name(old), name(new));
            self.push(
                cause,
                Subject { owner: new.cloned(), ..subject },
                previous,
                EventKind::OwnerChanged,
                reason,
            );
        }
    }
}
