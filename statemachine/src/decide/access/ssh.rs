//! Adds, signs up and removes SSH keys.

use std::fmt::Write as _;

use sandkeeper_vocabulary::nanos::DAY;

use super::ssh_owners::subject_of;
use crate::access::{
    AccessEvent, Credential, Grants, Principal, Quota, QuotaChange, Role, SshCommand, SshEvent, SshHostKey,
    SshKey, SshKeyId, SshKeyOrigin, SshPublicKey, Usage,
};
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::limits::people::MAX_SSH_KEYS_PER_SUBJECT;
use crate::limits::{MAX_SSH_COMMENT_BYTES, MAX_SSH_KEYS, MAX_SSH_KEYS_PER_NAMESPACE, MAX_SSH_SIGNUPS};
use crate::rejection::Rejection;
use crate::state::State;
use crate::values::ids::{Label, Timestamp};
use crate::values::owner::Owner;
use crate::version::{DERIVED_ACCESS_SINCE, DEVICES_SINCE};

/// The most expired keys that one add deletes. More than one, so that the table shrinks.
const PRUNED_PER_ADD: usize = 8;
/// A subject's key that has lapsed stays this long, so that a sign-in after a long leave restores it.
const LAPSED_RETENTION_NANOS: i64 = 365 * DAY;

/// The credential that a new key depends on.
struct Backing {
    origin: SshKeyOrigin,
    expires: Option<Timestamp>,
}

impl Draft {
    pub(super) fn decide_ssh(
        &mut self,
        cause: &mut Cause,
        command: &SshCommand,
    ) -> Result<Outcome, Rejection> {
        match command {
            SshCommand::Add { namespace, key, boxes_of, certificate_expires }
            | SshCommand::AddSigned { namespace, key, boxes_of, certificate_expires } => {
                let is_signed = matches!(command, SshCommand::AddSigned { .. });
                self.attempt(|draft| {
                    draft.add_ssh_key(cause, namespace, key, *boxes_of, *certificate_expires, is_signed)
                })?;
            }
            SshCommand::Remove { namespace, id } => self.remove_ssh_key(cause, namespace.as_ref(), *id)?,
            SshCommand::SignUp { key, quota } => self.attempt(|draft| draft.sign_up(cause, key, *quota))?,
            SshCommand::SetHostKey { key, replaces } => self.set_host_key(cause, key, replaces.as_ref()),
        }
        Ok(Outcome::Done)
    }

    /// May fail after it has added events.
    fn add_ssh_key(
        &mut self,
        cause: &mut Cause,
        namespace: &Label,
        public: &SshPublicKey,
        boxes_of: Option<SshKeyId>,
        certificate_expires: Option<Timestamp>,
        is_signed: bool,
    ) -> Result<(), Rejection> {
        let state = self.state();
        let now = self.next_time();
        let caller = self.principal.as_deref();
        let Backing { origin, expires } = self.backing(certificate_expires, is_signed)?;
        // An admin has `devices` by its role, which a key does not inherit.
        let has_devices =
            state.cluster_version() >= DEVICES_SINCE && caller.is_none_or(Principal::may_use_devices);
        let grants = Grants {
            devices: has_devices.then_some(()),
            ..caller.map_or(Grants::ALL, |caller| caller.grants)
        };
        // Admins and operators can enter every box anyway, so they may vouch for a key.
        let is_verified = is_signed || caller.is_none_or(|caller| caller.role != Role::User);
        let is_recorded = origin != SshKeyOrigin::Admin && state.cluster_version() >= DERIVED_ACCESS_SINCE;
        let chosen = boxes_of.map(|other| self.shared_boxes(namespace, public.id(), other, is_verified));
        let chosen = chosen.transpose()?;
        let personal = self.personal_boxes(namespace, public.id(), &origin);
        let mut key = SshKey {
            public: public.clone(),
            namespace: namespace.clone(),
            grants,
            verified: is_recorded.then_some(is_verified),
            boxes_of: chosen.or(personal).filter(|boxes| *boxes != public.id()),
            owner: self.owner_of_new_key(namespace, public.id(), chosen, &origin),
            origin,
            created: now,
            expires,
        };
        let known = self.known_ssh_key(public, is_signed)?.cloned();
        match &known {
            Some(known) if known.namespace != *namespace => {
                // Nobody knows who added a key before cluster version 11, so only its owner may move that one.
                let yields = known.verified.map_or_else(
                    || is_signed && !is_permanent(known),
                    |was_verified| is_verified && !was_verified,
                );
                if !yields {
                    return Err(Rejection::SshKeyExists(public.id()));
                }
                self.displace_ssh_key(known.namespace.clone(), public.id());
                self.free_ssh_key_slot(&key)?;
            }
            Some(known) if !is_verified && !self.may_take_over(known) => {
                return Err(Rejection::SshKeyExists(public.id()));
            }
            Some(known) if !is_signed && !self.may_take_over(known) => {
                let text = format!("key {} belongs to {}; remove it first", public.id(), known.boxes_owner());
                return Err(Rejection::FailedPrecondition(text));
            }
            Some(known) => {
                // Adding it with another credential moves it to that one, so that it outlasts the first.
                if !is_verified {
                    key.verified = known.verified;
                }
                let is_same = (&known.origin, known.expires, known.verified)
                    == (&key.origin, key.expires, key.verified);
                // Its holder has signed in, and makes it one that an offboarding finds.
                let is_adopted = is_signed && subject_of(&key).is_some() && known.boxes_of.is_none();
                let stays_permanent = is_permanent(known) && !is_adopted;
                if chosen.is_none() && (personal.is_none() || stays_permanent) {
                    key.boxes_of = known.boxes_of;
                }
                if chosen.is_none() && key.origin == SshKeyOrigin::Admin && key.owner.is_some() {
                    key.owner = Some(known.boxes_owner());
                }
                let gains_boxes = key.boxes_of.is_some() && key.boxes_of != known.boxes_of;
                if gains_boxes && stays_permanent && key.origin != SshKeyOrigin::Admin {
                    return Err(Rejection::FailedPrecondition(format!(
                        "key {} outlasts your credentials, so only an admin can give it the boxes of another key",
                        public.id()
                    )));
                }
                if stays_permanent || is_same {
                    // A key from before the cluster had devices gets that grant when its own origin adds it again.
                    let gained = key.grants.devices.filter(|()| key.origin == known.origin);
                    let grants = Grants { devices: known.grants.devices.or(gained), ..known.grants };
                    // With other boxes, it needs their owner.
                    let owner = if key.boxes_of == known.boxes_of { known.owner.clone() } else { key.owner };
                    key = SshKey { boxes_of: key.boxes_of, owner, grants, ..known.clone() };
                    if key == *known {
                        return Ok(());
                    }
                }
                if subject_of(&key).is_some() && subject_of(known).is_none() {
                    self.free_ssh_key_slot(&key)?;
                }
                self.move_boxes(cause, known, &key, is_signed)?;
            }
            None => self.free_ssh_key_slot(&key)?,
        }
        self.push_ssh_key(cause, key);
        Ok(())
    }

    /// Only admins create credentials that outlast their own. An admin who has signed in, and signs for a key, adds a
    /// personal one.
    fn backing(&self, certificate_expires: Option<Timestamp>, is_signed: bool) -> Result<Backing, Rejection> {
        let state = self.state();
        let now = self.next_time();
        let is_bound =
            |caller: &&Principal| caller.role != Role::Admin || (caller.subject.is_some() && is_signed);
        let Some(caller) = self.principal.as_deref().filter(is_bound) else {
            return Ok(Backing { origin: SshKeyOrigin::Admin, expires: None });
        };
        let token = match &caller.credential {
            Credential::Token(proof) => state.authenticate(proof, now)?,
            Credential::Certificate { identity, .. } => {
                let origin = SshKeyOrigin::Certificate(identity.clone());
                return Ok(Backing { origin, expires: certificate_expires });
            }
        };
        let Some(login) = &token.login else {
            return Ok(Backing { origin: SshKeyOrigin::Token(caller.name.clone()), expires: token.expires });
        };
        let issuer = state.issuers().find(|issuer| login.subject.issuer() == Some(issuer.name.as_str()));
        let ttl = issuer.map_or(0, |issuer| issuer.ssh_key_ttl());
        Ok(Backing { origin: SshKeyOrigin::Login(login.clone()), expires: Some(now.plus(ttl)) })
    }

    /// The id that the boxes of the key `other` carry. Fails unless the key `id` may be given them.
    fn shared_boxes(
        &self,
        namespace: &Label,
        id: SshKeyId,
        other: SshKeyId,
        is_verified: bool,
    ) -> Result<SshKeyId, Rejection> {
        let state = self.state();
        let refused = |why: &str| {
            Rejection::FailedPrecondition(format!("cannot give key {id} the boxes of key {other}: {why}"))
        };
        if !is_verified {
            return Err(refused("it is unverified; add it with its private key at hand, or ask an admin"));
        }
        let registered = state.ssh().key(other).filter(|key| key.namespace == *namespace);
        let registered = registered.filter(|key| self.reach.includes(key.owner.as_ref()));
        let has_left_boxes =
            || self.boxes(namespace, other).any(|sandbox| self.reach.includes(sandbox.owner()));
        let owner = match registered {
            _ if other == id => return Ok(id),
            Some(key) => key.boxes_of.unwrap_or(other),
            // The boxes of a lost key outlast its removal.
            None if has_left_boxes() => other,
            None => return Err(Rejection::SshKeyNotFound(other)),
        };
        if owner != id && state.ssh().keys(Some(namespace), None).any(|key| key.boxes_of == Some(id)) {
            return Err(refused("other keys share its boxes; remove those first"));
        }
        let reaches_own = state.ssh().key(id).is_none_or(|key| key.boxes_of.is_none());
        if owner != id && reaches_own && self.boxes(namespace, id).next().is_some() {
            return Err(refused(
                "it has boxes of its own, which it could no longer reach; remove them first",
            ));
        }
        Ok(owner)
    }

    /// Removes a registration that yields to the key's owner. The event reveals neither the owner nor the new namespace.
    fn displace_ssh_key(&mut self, namespace: Label, id: SshKeyId) {
        let reason = format!("key {id} was not verified, and is now registered for another namespace");
        self.push_ssh(&mut Cause::leader(), SshEvent::KeyRemoved { namespace, id }, reason);
    }

    /// Validates a key, and returns its registration if it has one that has not expired. A subject's key that has lapsed
    /// awaits the next sign-in, so it counts unless its holder has signed.
    fn known_ssh_key(&self, public: &SshPublicKey, is_signed: bool) -> Result<Option<&SshKey>, Rejection> {
        if public.comment.len() > MAX_SSH_COMMENT_BYTES {
            let rule = format!("must have a comment of at most {MAX_SSH_COMMENT_BYTES} bytes");
            return Err(Rejection::invalid("public_key", rule));
        }
        let counts =
            |known: &&SshKey| known.is_live(self.next_time()) || (subject_of(known).is_some() && !is_signed);
        match self.state().ssh().key(public.id()).filter(counts) {
            Some(known) if known.public.digest != public.digest => Err(id_is_taken(public.id())),
            known => Ok(known),
        }
    }

    /// Checks the limits for one more key, and deletes some expired keys.
    fn free_ssh_key_slot(&mut self, new: &SshKey) -> Result<(), Rejection> {
        let table = self.state().ssh();
        let now = self.next_time();
        let namespace = &new.namespace;
        let subject = subject_of(new);
        let shares_limit = |key: &&SshKey| {
            subject_of(key).map(Owner::id) == subject.map(Owner::id) && key.public.id() != new.public.id()
        };
        // A subject's lapsed keys count, because its next sign-in restores them.
        let others = table.keys(Some(namespace), None).filter(shares_limit);
        let count = others.filter(|key| subject.is_some() || key.is_live(now)).count();
        let (holder, limit) = match subject {
            Some(subject) => (subject.to_string(), MAX_SSH_KEYS_PER_SUBJECT),
            None => (format!("namespace {namespace}"), MAX_SSH_KEYS_PER_NAMESPACE),
        };
        if count >= limit {
            return Err(Rejection::FailedPrecondition(format!(
                "{holder} has reached its limit of {limit} SSH keys; remove some"
            )));
        }
        let is_full = table.key_count() >= MAX_SSH_KEYS;
        let is_obsolete = |key: &&SshKey| {
            let retention = if subject_of(key).is_some() && !is_full { LAPSED_RETENTION_NANOS } else { 0 };
            !key.is_live(now.plus(-retention))
        };
        let expired = table.keys((!is_full).then_some(namespace), None).filter(is_obsolete);
        let expired: Vec<_> =
            expired.take(PRUNED_PER_ADD).map(|key| (key.namespace.clone(), key.public.id())).collect();
        if is_full && expired.is_empty() {
            return Err(Rejection::FailedPrecondition(format!(
                "the limit of {MAX_SSH_KEYS} SSH keys is reached; remove some"
            )));
        }
        for (namespace, id) in expired {
            let reason = format!("key {id} has expired");
            self.push_ssh(&mut Cause::leader(), SshEvent::KeyRemoved { namespace, id }, reason);
        }
        Ok(())
    }

    fn remove_ssh_key(
        &mut self,
        cause: &mut Cause,
        namespace: Option<&Label>,
        id: SshKeyId,
    ) -> Result<(), Rejection> {
        let key = self.state().ssh().key(id).filter(|key| namespace.is_none_or(|own| *own == key.namespace));
        let key = key.filter(|key| self.reach.includes(key.owner.as_ref()));
        let namespace = key.ok_or(Rejection::SshKeyNotFound(id))?.namespace.clone();
        let reason = format!("key {id}: namespace {namespace}");
        self.push_ssh(cause, SshEvent::KeyRemoved { namespace, id }, reason);
        Ok(())
    }

    /// May fail after it has added events.
    fn sign_up(&mut self, cause: &mut Cause, public: &SshPublicKey, quota: Quota) -> Result<(), Rejection> {
        match self.known_ssh_key(public, false)? {
            Some(known) if known.is_unverified() => {
                self.displace_ssh_key(known.namespace.clone(), public.id())
            }
            Some(_) => return Ok(()),
            None => {}
        }
        let state = self.state();
        let id = public.id();
        let namespace = id.namespace();
        let has_quota = state.own_quota(Some(&namespace)).is_some();
        match state.ssh().signup(id) {
            Some(owner) if *owner == public.digest => {}
            Some(_) => return Err(id_is_taken(id)),
            None => {
                let has_token = state.tokens().any(|token| token.spec.namespace.as_ref() == Some(&namespace));
                if has_token || has_quota || !is_empty(state, &namespace) {
                    return Err(Rejection::FailedPrecondition(format!(
                        "SSH key {id} cannot sign up, because namespace {namespace} is in use; ask an admin to add the key"
                    )));
                }
                self.free_signup_slot()?;
            }
        }
        if !has_quota {
            let change = QuotaChange {
                sandboxes: quota.sandboxes.map(Some),
                cpu_millis: quota.cpu_millis.map(Some),
                memory_bytes: quota.memory_bytes.map(Some),
                devices: quota.devices.map(Some),
                storage_bytes: quota.storage_bytes.map(Some),
            };
            self.set_quota(cause, &namespace, change)?;
        }
        // Anybody may run programs on the agents of an open cluster.
        let grants = Grants { process: !self.state().is_secured(), ..Grants::default() };
        let public = public.clone();
        let origin = SshKeyOrigin::SignUp;
        let created = self.next_time();
        let key = SshKey {
            owner: self.owner_of_new_key(&namespace, id, None, &origin),
            public,
            namespace,
            grants,
            verified: None,
            boxes_of: None,
            origin,
            created,
            expires: None,
        };
        self.free_ssh_key_slot(&key)?;
        self.push_ssh_key(cause, key);
        Ok(())
    }

    /// At the limit, forgets a signup whose key was removed and whose namespace is empty.
    fn free_signup_slot(&mut self) -> Result<(), Rejection> {
        let state = self.state();
        let table = self.state().ssh();
        if table.signups().len() < MAX_SSH_SIGNUPS {
            return Ok(());
        }
        let is_unused = |id: &SshKeyId| table.key(*id).is_none() && is_empty(state, &id.namespace());
        let id = table.signups().find(is_unused).ok_or_else(|| {
            Rejection::FailedPrecondition(format!(
                "the limit of {MAX_SSH_SIGNUPS} SSH signups is reached; ask an admin to remove unused keys and their boxes"
            ))
        })?;
        let namespace = id.namespace();
        let cause = &mut Cause::leader();
        let reason = format!("namespace {namespace} is empty, and is no longer reserved for key {id}");
        self.push_ssh(cause, SshEvent::SignUpForgotten(id), reason);
        self.change_quota(cause, Some(&namespace), None).map(drop)
    }

    fn set_host_key(&mut self, cause: &mut Cause, key: &SshHostKey, replaces: Option<&SshHostKey>) {
        if self.state().ssh_host_key() != replaces {
            return;
        }
        let reason = match (key, replaces) {
            (SshHostKey::Plain(_), _) => "not encrypted, because the control node has no secrets key",
            (SshHostKey::Sealed(_), None) => "encrypted with the secrets key",
            (SshHostKey::Sealed(_), Some(_)) => "the same key, encrypted with the new secrets key",
        };
        self.push_ssh(cause, SshEvent::HostKeySet(key.clone()), reason.to_owned());
    }

    pub(super) fn push_ssh_key(&mut self, cause: &mut Cause, key: SshKey) {
        let mut reason = format!("key {}: namespace {}", key.public.id(), key.namespace);
        let details = (key.origin == SshKeyOrigin::SignUp).then(|| "signed up".to_owned()).into_iter();
        let details = details
            .chain(key.is_unverified().then(|| "unverified".to_owned()))
            .chain(key.boxes_of.map(|owner| format!("boxes of key {owner}")))
            .chain(key.grants.names().map(|grant| format!("grant {grant}")))
            .chain(key.expires.map(|time| format!("expires {}", self.state().format_time(time))));
        for detail in details {
            let _ = write!(reason, ", {detail}");
        }
        self.push_ssh(cause, SshEvent::KeyAdded(key), reason);
    }

    fn push_ssh(&mut self, cause: &mut Cause, event: SshEvent, reason: String) {
        self.push_access(cause, AccessEvent::Ssh(event), reason);
    }

    /// The part of a revocation's reason that describes the SSH keys removed with it.
    pub(super) fn ssh_keys_removed_with(&self, origin: Option<&SshKeyOrigin>) -> String {
        match self.state().ssh_keys_from(origin).len() {
            0 => String::new(),
            count => format!(", SSH keys removed: {count}"),
        }
    }
}

/// Whether a key depends on no other credential.
fn is_permanent(key: &SshKey) -> bool {
    matches!(key.origin, SshKeyOrigin::Admin | SshKeyOrigin::SignUp)
}

/// Whether a namespace has no sandbox, volume, snapshot, template, job, secret or SSH key.
fn is_empty(state: &State, namespace: &Label) -> bool {
    state.usage(namespace) == Usage::default()
        && state.job_bytes(namespace).own == 0
        && state.ssh().keys(Some(namespace), None).next().is_none()
        && state.template_count_in(namespace) == 0
        && state.secrets_in(namespace).next().is_none()
}

fn id_is_taken(id: SshKeyId) -> Rejection {
    Rejection::FailedPrecondition(format!(
        "a different SSH key has the id {id}; create a new key with ssh-keygen"
    ))
}
