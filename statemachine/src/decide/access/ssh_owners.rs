//! Finds the owners of SSH keys and their boxes, and keeps the keys of subjects alive.

use sandkeeper_vocabulary::labels::SSH_KEY;

use crate::access::{Grants, Role, SshKey, SshKeyId, SshKeyOrigin, Token};
use crate::draft::{Cause, Draft};
use crate::rejection::Rejection;
use crate::state::Sandbox;
use crate::values::ids::Label;
use crate::values::owner::{Owner, Reach};
use crate::version::PEOPLE_SINCE;

/// The most keys that one sign-in extends, so that it fits into an entry. The next one extends the others.
const MAX_EXTENDED_KEYS: usize = 256;

impl Draft {
    /// The boxes that all keys of a subject share. None: it is no subject's key, or it would lose the boxes that it has.
    pub(super) fn personal_boxes(
        &self,
        namespace: &Label,
        id: SshKeyId,
        origin: &SshKeyOrigin,
    ) -> Option<SshKeyId> {
        let SshKeyOrigin::Login(login) = origin else { return None };
        let known = self.state().ssh().key(id).filter(|known| known.namespace == *namespace);
        let reached = known.and_then(|known| known.boxes_of).unwrap_or(id);
        let of_key = known.map_or_else(|| self.reach.clone(), |known| Reach::only(known.boxes_owner()));
        let mut owners = self.boxes(namespace, reached).map(Sandbox::owner);
        let has_boxes = owners.any(|owner| self.reach.includes(owner) || of_key.includes(owner));
        (!has_boxes).then(|| SshKeyId::of_subject(&login.subject))
    }

    /// The sandboxes that carry this id of boxes.
    pub(super) fn boxes(&self, namespace: &Label, id: SshKeyId) -> impl Iterator<Item = &Sandbox> + use<'_> {
        let id = id.to_string();
        let all = self.state().named_sandboxes_in(namespace);
        all.filter(move |sandbox| sandbox.status.labels.get(SSH_KEY) == Some(&id))
    }

    /// An admin registers a key for somebody else. It belongs to the owner of the boxes that it gets, or else to itself.
    pub(super) fn owner_of_new_key(
        &self,
        namespace: &Label,
        id: SshKeyId,
        boxes_of: Option<SshKeyId>,
        origin: &SshKeyOrigin,
    ) -> Option<Owner> {
        if self.state().cluster_version() < PEOPLE_SINCE {
            return None;
        }
        let boxes = boxes_of.unwrap_or(id);
        let of_caller =
            self.owner.clone().filter(|_| !matches!(origin, SshKeyOrigin::Admin | SshKeyOrigin::SignUp));
        let of_boxes = || self.boxes(namespace, boxes_of?).find_map(|sandbox| sandbox.owner().cloned());
        let of_other_key = || {
            let mut keys = self.state().ssh().keys(Some(namespace), None);
            let other = keys.find(|key| key.boxes_of.unwrap_or(key.public.id()) == boxes);
            other.filter(|_| boxes_of.is_some()).map(SshKey::boxes_owner)
        };
        of_caller.or_else(of_other_key).or_else(of_boxes).or_else(|| Some(Owner::ssh_key(boxes)))
    }

    /// Whether the caller may move a key to its own credential without proving that it has the private key. A subject's key
    /// must stay with the subject, so that an offboarding finds it.
    pub(super) fn may_take_over(&self, known: &SshKey) -> bool {
        match &known.origin {
            SshKeyOrigin::Login(login) => self.owner.as_ref().is_some_and(|caller| caller.is(&login.subject)),
            _ => self.reach.includes(Some(&known.boxes_owner())),
        }
    }

    /// Restarts the lifetime of a subject's keys in the namespaces of its login, and gives them the login's grants.
    pub(super) fn extend_ssh_keys(&mut self, cause: &mut Cause, token: &Token, ttl: i64) {
        let Some(login) = &token.login else { return };
        if token.spec.role == Role::Viewer {
            return;
        }
        let now = self.next_time();
        let origin = SshKeyOrigin::Login(login.clone());
        let has_devices = token.spec.role == Role::Admin || token.spec.grants.devices.is_some();
        let grants = Grants { devices: has_devices.then_some(()), ..token.grants() };
        // A busy subject signs in often, and each extension is an event.
        let recent = now.plus(ttl - ttl / 30);
        let is_due = |key: &&SshKey| {
            subject_of(key).is_some_and(|subject| subject.is(&login.subject))
                && (key.origin != origin || key.expires < Some(recent))
        };
        let keys = self.state().ssh().keys(token.spec.namespace.as_ref(), None).filter(is_due);
        for key in keys.take(MAX_EXTENDED_KEYS).cloned().collect::<Vec<_>>() {
            self.push_ssh_key(
                cause,
                SshKey { origin: origin.clone(), grants, expires: Some(now.plus(ttl)), ..key },
            );
        }
    }

    /// Keeps the boxes of a key within its reach when it gets another owner. If its holder has signed, they go with it, as
    /// do the other keys that share them.
    pub(super) fn move_boxes(
        &mut self,
        cause: &mut Cause,
        old: &SshKey,
        new: &SshKey,
        is_signed: bool,
    ) -> Result<(), Rejection> {
        let previous = old.boxes_owner();
        let Some(owner) =
            new.owner.as_ref().filter(|owner| !owner.is(&previous) && new.boxes_of == old.boxes_of)
        else {
            return Ok(());
        };
        let id = new.public.id();
        let is_previous = |found: Option<&Owner>| found.is_none_or(|found| found.is(&previous));
        let boxes = self.boxes(&new.namespace, new.boxes_of.unwrap_or(id));
        let boxes: Vec<_> = boxes.filter(|sandbox| is_previous(sandbox.owner())).cloned().collect();
        if !is_signed || new.boxes_of.is_some() {
            if self.state().is_private(&new.namespace)
                && boxes.iter().any(|sandbox| sandbox.owner().is_some())
            {
                return Err(Rejection::FailedPrecondition(format!(
                    "key {id} would lose its boxes, which somebody else owns; add the key that has created them, with its \
                     private key at hand, or ask an admin to run `sandkeeper owner transfer`"
                )));
            }
            return Ok(());
        }
        for sandbox in &boxes {
            self.transfer_sandbox(cause, sandbox, Some(owner))?;
        }
        let keys = self.state().ssh().keys(Some(&new.namespace), None);
        let sharing = keys.filter(|key| key.boxes_of == Some(id) && key.boxes_owner().is(&previous));
        for key in sharing.cloned().collect::<Vec<_>>() {
            self.push_ssh_key(cause, SshKey { owner: Some(owner.clone()), ..key });
        }
        Ok(())
    }
}

/// The subject that has added a key after signing in.
pub(super) fn subject_of(key: &SshKey) -> Option<&Owner> {
    if let SshKeyOrigin::Login(login) = &key.origin { Some(&login.subject) } else { None }
}
