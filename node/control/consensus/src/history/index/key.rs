//! Index keys.

use sandkeeper_statemachine::{
    AccessEvent, AgentId, Event, EventKind, Label, MAX_LABEL_BYTES, SandboxId, SandboxName, SnapshotEvent,
    VolumeKind, VolumeName, VolumeSubject,
};

/// A tag and two names, each with a length prefix.
const MAX_HASHED_BYTES: usize = 3 * 8 + 16 + 2 * MAX_LABEL_BYTES;

/// The volume in whose history an event appears. The creation of a snapshot appears in that of its origin.
pub fn volume_of(event: &Event) -> Option<&VolumeName> {
    match (event.header.subject.volume.as_deref()?, &event.kind) {
        (VolumeSubject::Volume(_, name), _) => Some(name),
        (_, EventKind::VolumeSnapshot(event)) if let SnapshotEvent::Created { origin, .. } = &**event => {
            Some(&origin.volume_name)
        }
        _ => None,
    }
}

/// The namespace of an event about a template, a catalog, an SSH key, a secret or a policy, whose header names none.
pub fn namespace_of_kind(event: &Event) -> Option<&Label> {
    match &event.kind {
        EventKind::Template(event) => Some(&event.name.namespace),
        EventKind::Catalog(event) => Some(&event.namespace),
        EventKind::Access(event) if let AccessEvent::Ssh(event) = &**event => event.namespace(),
        EventKind::Access(event) if let AccessEvent::Egress(event) = &**event => event.namespace(),
        _ => None,
    }
}

/// A 64-bit hash of a subject. Collisions are possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub(super) u64);

impl Key {
    pub fn sandbox(id: &SandboxId) -> Self {
        let bytes: &[u8] = match id {
            SandboxId::Fast(bytes) => bytes,
            SandboxId::Strong(uuid) => uuid.as_bytes(),
            SandboxId::Adopted(name) => name.as_str().as_bytes(),
        };
        Self::from_parts(&[b"sandbox", bytes])
    }

    /// All sandboxes that ever had this name.
    pub fn name(namespace: &Label, name: &Label) -> Self {
        Self::from_parts(&[b"name", namespace.as_str().as_bytes(), name.as_str().as_bytes()])
    }

    /// All volumes that ever had this name.
    pub fn volume(namespace: &Label, base: &Label, kind: VolumeKind) -> Self {
        let word: &[u8] = match kind {
            VolumeKind::Named => b"volume",
            VolumeKind::Home => b"home",
            VolumeKind::Disk => b"disk",
            VolumeKind::Machine => b"machine",
        };
        Self::from_parts(&[word, namespace.as_str().as_bytes(), base.as_str().as_bytes()])
    }

    pub fn agent(id: &AgentId) -> Self {
        Self::from_parts(&[b"agent", id.as_str().as_bytes()])
    }

    pub fn namespace(namespace: &Label) -> Self {
        Self::from_parts(&[b"namespace", namespace.as_str().as_bytes()])
    }

    /// All changes to tokens, revocations, quotas, SSH keys and the security mode.
    pub fn access() -> Self {
        Self::from_parts(&[b"access"])
    }

    /// The keys of an event whose header names no subject.
    pub(super) fn of_kind(event: &Event) -> impl Iterator<Item = Self> {
        let access = matches!(event.kind, EventKind::Access(_)).then(Self::access);
        access.into_iter().chain(namespace_of_kind(event).map(Self::namespace))
    }

    /// Hashed in one piece: many small ones take twice as long, and each event has up to five keys.
    fn from_parts(parts: &[&[u8]]) -> Self {
        let mut text = [0; MAX_HASHED_BYTES];
        let mut end = 0;
        for part in parts {
            for bytes in [&(part.len() as u64).to_le_bytes(), *part] {
                text[end..end + bytes.len()].copy_from_slice(bytes);
                end += bytes.len();
            }
        }
        let hash = blake3::hash(&text[..end]);
        Self(u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")))
    }

    /// The keys of events about a sandbox.
    pub(super) fn of_sandbox((id, name): &(SandboxId, SandboxName)) -> [Self; 3] {
        [Self::sandbox(id), Self::name(&name.namespace, &name.name), Self::namespace(&name.namespace)]
    }

    /// The keys that an event has in addition because it is about a volume or a snapshot.
    pub(super) fn of_volume(event: &Event) -> impl Iterator<Item = Self> {
        let subject = &event.header.subject;
        let volume = volume_of(event).map(|name| Self::volume(&name.namespace, &name.base, name.kind));
        // The keys of a holder include the namespace.
        let alone = subject.volume.as_ref().filter(|_| subject.sandbox.is_none());
        volume.into_iter().chain(alone.map(|volume| Self::namespace(volume.namespace())))
    }

    /// The keys of an event.
    pub fn of_event(event: &Event) -> impl Iterator<Item = Self> {
        let subject = &event.header.subject;
        let of_sandbox = subject.sandbox.as_ref().map(Self::of_sandbox);
        of_sandbox
            .into_iter()
            .flatten()
            .chain(subject.agent.as_ref().map(Self::agent))
            .chain(Self::of_volume(event))
            .chain(Self::of_kind(event))
    }
}
