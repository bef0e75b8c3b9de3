//! The records of volumes and volume snapshots.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::cluster::timeline::Timeline;
use crate::encoding::{digest_of, tags};
use crate::values::ids::{AgentId, Digest, Generation, Label, Revision, SandboxId, Timestamp};
use crate::values::owner::Owner;
use crate::volume::{
    Checkpoint, CheckpointOffer, Damage, SavedMemory, SnapshotName, SnapshotOrigin, VolumeId, VolumeName,
    format_time,
};

/// A persistent disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Volume {
    /// Its id.
    pub id: VolumeId,
    /// Its name.
    pub name: VolumeName,
    /// Its size, which is a hard limit.
    pub size_bytes: u64,
    /// When it was created.
    pub created: Timestamp,
    /// The id and name of the snapshot that it was created from.
    pub snapshot: Option<(Uuid, Label)>,
    /// The sandbox that has it, from that sandbox's creation until its removal.
    pub holder: Option<SandboxId>,
    /// The holder's generation that may write to it: the oldest one that is not released.
    pub attached: Option<Generation>,
    /// Set while an agent may have data that the head lacks.
    pub pin: Option<Pin>,
    /// The agent that had its data last. Placement prefers it.
    pub cached_on: Option<AgentId>,
    /// The newest recorded checkpoint.
    pub head: Option<Checkpoint>,
    /// How many checkpoints were recorded. The next upload has this number plus 1 as its sequence.
    pub checkpoints: u64,
    /// The newest request for a checkpoint; 0 if none.
    pub checkpoint_requested: Timestamp,
    /// The newest request that is fulfilled. A broken pin drops open requests without fulfilling them.
    pub checkpoint_done: Timestamp,
    /// Broken pins whose copies are not salvaged, oldest first.
    pub broken_pins: Vec<Timestamp>,
    /// Set for good once it or its source was attached to a virtual machine. A hostile guest can corrupt a file system so
    /// that it attacks the kernel that mounts it, so only virtual machines may use it from then on.
    #[serde(with = "tags::VmWritten")]
    pub vm_written: Option<()>,
    /// Of a machine volume: the memory from which the holder's next generation continues.
    #[serde(with = "tags::Memory")]
    pub memory: Option<SavedMemory>,
    /// Set while the head cannot be restored. A new head inherits it, because the two may share the damaged object.
    #[serde(with = "tags::Damage")]
    pub damage: Option<Damage>,
    /// Of a machine volume: it is emptied as soon as it is detached.
    #[serde(with = "tags::Discarded")]
    pub discarded: Option<()>,
    /// Its owner. None: it is open to its namespace.
    #[serde(with = "tags::Owner")]
    pub owner: Option<Owner>,
    /// The revision of the last event about it.
    pub revision: Revision,
}

/// Ties a volume to an agent, from an attach until a final checkpoint. It may span several attachments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pin {
    /// The agent.
    pub agent: AgentId,
    /// The time of its first attachment, which identifies the pin.
    pub since: Timestamp,
    /// The time of its newest attachment, which identifies that attachment.
    pub attachment: Timestamp,
    /// Whether a sandbox is known to have run under it.
    pub used: bool,
}

/// The changes that a [`CheckpointOffer`] makes to a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OfferEffect {
    pub checkpoint: Option<Checkpoint>,
    pub request: Option<Timestamp>,
    pub unpins: bool,
    pub repairs: bool,
}

impl Volume {
    /// Whether it is pinned only because of its newest attachment, under which no sandbox is known to have run.
    pub(crate) fn has_unused_pin(&self) -> bool {
        self.pin.as_ref().is_some_and(|pin| pin.since == pin.attachment && !pin.used)
    }

    /// The agent to which it is pinned.
    pub fn pinned_to(&self) -> Option<&AgentId> {
        self.pin.as_ref().map(|pin| &pin.agent)
    }

    /// Whether a sandbox is known to have written to it or to its source.
    pub(crate) fn has_data(&self) -> bool {
        self.head.is_some() || self.is_ahead_of_store()
    }

    /// Whether a sandbox is known to have run on it since its last final checkpoint.
    pub(crate) fn is_ahead_of_store(&self) -> bool {
        self.pin.as_ref().is_some_and(|pin| pin.used)
    }

    /// The newest request for a checkpoint, unless it is fulfilled.
    pub fn open_request(&self) -> Option<Timestamp> {
        (self.checkpoint_requested > self.checkpoint_done).then_some(self.checkpoint_requested)
    }

    /// Whether deciding this offer would change the volume.
    pub fn accepts(&self, offer: &CheckpointOffer) -> bool {
        self.effect_of(offer) != OfferEffect::default()
    }

    /// An offer counts only under the current pin, and only if it continues from the head or is the head.
    pub(crate) fn effect_of(&self, offer: &CheckpointOffer) -> OfferEffect {
        let pin = self.pin.as_ref().filter(|pin| pin.agent == offer.agent && pin.since == offer.pin);
        let Some(pin) = pin else { return OfferEffect::default() };
        let head = self.head.as_ref().map(|head| &head.name);
        let checkpoint = match &offer.checkpoint {
            Some(offered) if head == Some(&offered.name) => None,
            offered if head == offer.parent.as_ref() && offered.iter().all(Checkpoint::is_bounded) => {
                offered.clone()
            }
            _ => return OfferEffect::default(),
        };
        let request = Some(offer.request.min(self.checkpoint_requested));
        OfferEffect {
            checkpoint,
            request: request.filter(|request| *request > self.checkpoint_done),
            unpins: offer.is_final && self.attached.is_none() && offer.attachment == pin.attachment,
            repairs: self.damage.as_ref().is_some_and(|damage| Some(damage.repair) == offer.repair),
        }
    }

    /// Says with which data it continues if its pin is broken.
    pub(crate) fn fallback(&self, timeline: &Timeline) -> String {
        let name = self.name.short();
        match &self.head {
            Some(head) => {
                format!(
                    "volume {name} continues from its checkpoint of {}",
                    format_time(timeline.real_time(head.time))
                )
            }
            None => format!("volume {name} has no checkpoint and continues empty"),
        }
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("volume", self))
    }
}

/// A named checkpoint from which volumes are created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeSnapshot {
    /// Its id. A salvage snapshot has the id of the copy that it preserves.
    pub id: Uuid,
    /// Its name.
    pub name: SnapshotName,
    /// When it was created.
    pub created: Timestamp,
    /// Where it comes from.
    pub origin: SnapshotOrigin,
    /// Its data. None: it is empty, or still [uploading](Self::is_uploading).
    pub checkpoint: Option<Checkpoint>,
    /// Clones to keep prepared on each agent.
    pub ready: u32,
    /// Set while its checkpoint cannot be restored.
    #[serde(with = "tags::Damage")]
    pub damage: Option<Damage>,
    /// Its owner. None: it is open to its namespace.
    #[serde(with = "tags::Owner")]
    pub owner: Option<Owner>,
    /// The revision of the last event about it.
    pub revision: Revision,
}

impl VolumeSnapshot {
    /// Whether it is a salvage snapshot whose upload is not complete.
    pub fn is_uploading(&self) -> bool {
        self.origin.salvaged_pin.is_some() && self.checkpoint.is_none()
    }

    /// What it counts towards a quota: its size, and the same again for each ready clone.
    pub(crate) fn charged_bytes(&self) -> u64 {
        self.origin.size_bytes.saturating_mul(1 + u64::from(self.ready))
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(&("volume snapshot", self))
    }
}
