//! Commands about volumes. Variants are append-only.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Checkpoint, CopyFault, SnapshotName, VolumeId, VolumeKind, VolumeName};
use crate::encoding::tags;
use crate::values::ids::{AgentId, Label, RequestId, Timestamp};

/// A command about a volume, a snapshot or the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeCommand {
    /// Create a named volume.
    Create {
        /// Its name.
        name: VolumeName,
        /// None: the snapshot's size, or else the default.
        size_bytes: Option<u64>,
        /// The snapshot to start from.
        from: Option<Label>,
    },
    /// Delete a named volume that no sandbox holds.
    Delete(VolumeName),
    /// Grow a detached volume.
    Resize {
        /// The volume.
        name: VolumeName,
        /// The new size.
        size_bytes: u64,
    },
    /// Ask the volume's agent for a checkpoint. It is done once [`crate::Volume::checkpoint_done`] has reached the
    /// [`crate::Volume::checkpoint_requested`] of the outcome.
    RequestCheckpoint(VolumeName),
    /// Break the pin of a detached volume.
    Unpin(VolumeName),
    /// Name the volume's newest checkpoint.
    CreateSnapshot {
        /// The volume. The snapshot is created in its namespace.
        volume: VolumeName,
        /// The snapshot's name.
        name: Label,
        /// Clones to keep prepared on each agent. None: 0, or unchanged if the snapshot exists.
        ready: Option<u32>,
    },
    /// Delete a snapshot from which no volume derives.
    DeleteSnapshot(SnapshotName),
    /// From the leader: use this volume store.
    ConfigureStore {
        /// Its URL.
        url: String,
    },
    /// From an agent: record a checkpoint. An obsolete offer changes nothing.
    Offer(CheckpointOffer),
    /// From the leader: create the snapshot that will preserve a copy. See [`crate::CopyVerdict::StartSalvage`].
    StartSalvage {
        /// The agent that has the copy.
        agent: AgentId,
        /// The copy.
        copy: LocalCopy,
    },
    /// From an agent: the copy is uploaded.
    FinishSalvage {
        /// The agent that has the copy.
        agent: AgentId,
        /// The id of the copy, and of its snapshot.
        copy: Uuid,
        /// The upload.
        checkpoint: Checkpoint,
    },
    /// Record that a checkpoint cannot be restored. This and the following commands came with version 11.
    ReportDamage {
        /// The name of the checkpoint.
        checkpoint: String,
        /// What is wrong.
        reason: String,
    },
    /// Record that a damaged checkpoint is intact again, or has a replacement with the same data.
    FinishRepair {
        /// The name of the checkpoint.
        checkpoint: String,
        /// Must be its [`crate::Damage::repair`].
        repair: Uuid,
        /// Only its name, digest and uploaded bytes count.
        replacement: Option<Checkpoint>,
    },
    /// From an agent: its copy of a pinned volume is unusable.
    ReportFault(CopyFault),
    /// From the leader: make a snapshot of a checkpoint that is newer than the restored backup.
    SalvageCheckpoint {
        /// The volume, which the backup may not have.
        volume: VolumeId,
        /// Its name.
        name: VolumeName,
        /// The checkpoint.
        checkpoint: Checkpoint,
    },
    /// Refer to this cluster's own copy of another cluster's checkpoint.
    AdoptCheckpoint {
        /// The name of the checkpoint.
        checkpoint: String,
        /// The name of the copy.
        copy: String,
    },
    /// Give an unpinned volume the data of one of its snapshots.
    Revert {
        /// The volume.
        name: VolumeName,
        /// The snapshot.
        snapshot: Label,
    },
}

impl VolumeCommand {
    /// Whether it needs [`crate::REPAIRS_SINCE`].
    pub(crate) fn came_with_repairs(&self) -> bool {
        matches!(
            self,
            Self::ReportDamage { .. }
                | Self::FinishRepair { .. }
                | Self::ReportFault(_)
                | Self::SalvageCheckpoint { .. }
                | Self::AdoptCheckpoint { .. }
                | Self::Revert { .. }
        )
    }

    /// Whether a caller's command names a machine volume, which older nodes cannot decode.
    pub(crate) fn names_machine_volume(&self) -> bool {
        matches!(self, Self::Create { name, .. } | Self::Delete(name) | Self::Resize { name, .. } | Self::RequestCheckpoint(name)
            | Self::Unpin(name) | Self::CreateSnapshot { volume: name, .. } if name.kind == VolumeKind::Machine)
    }

    /// The namespace in which its request id is remembered. None: it is safe to repeat, and is not remembered.
    pub(crate) fn remembered_in(&self) -> Option<&Label> {
        match self {
            Self::Create { name, .. }
            | Self::Delete(name)
            | Self::Resize { name, .. }
            | Self::Revert { name, .. }
            | Self::Unpin(name) => Some(&name.namespace),
            Self::DeleteSnapshot(name) => Some(&name.namespace),
            Self::RequestCheckpoint(_)
            | Self::CreateSnapshot { .. }
            | Self::ConfigureStore { .. }
            | Self::Offer(_)
            | Self::StartSalvage { .. }
            | Self::FinishSalvage { .. }
            | Self::ReportDamage { .. }
            | Self::FinishRepair { .. }
            | Self::ReportFault(_)
            | Self::SalvageCheckpoint { .. }
            | Self::AdoptCheckpoint { .. } => None,
        }
    }
}

/// The volumes that a create asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRequests {
    /// Named volumes.
    pub mounts: Vec<MountRequest>,
    /// A home.
    pub home: Option<OwnedVolume>,
    /// A disk.
    pub disk: Option<OwnedVolume>,
}

/// A named volume to mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountRequest {
    /// Its name in the sandbox's namespace.
    pub volume: Label,
    /// Where to mount it.
    pub path: String,
    /// Whether the sandbox cannot write to it.
    pub read_only: bool,
}

/// A home or disk to create with a sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedVolume {
    /// None: the snapshot's size, or else the default.
    pub size_bytes: Option<u64>,
    /// The snapshot to start from.
    pub from: Option<Label>,
}

/// The new sandbox of a fork. It starts from the newest checkpoints of the source's home and disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// Its name in the source's namespace.
    pub name: Label,
    /// The id of the request.
    pub request_id: RequestId,
    /// None: it gets the source's memory only if that happens to be saved.
    #[serde(with = "tags::ForkMemory")]
    pub memory: Option<ForkMemory>,
    /// It is not started. It is SUSPENDED if it gets memory, and otherwise STOPPED.
    #[serde(with = "tags::ForkStopped")]
    pub stopped: Option<()>,
    /// Variables that it gets in addition to the source's. Unlike an update, this does not discard its memory.
    #[serde(with = "tags::ForkEnvs")]
    pub envs: Option<crate::values::text_map::TextMap>,
    /// See [`crate::CreateSandbox::queue`].
    #[serde(with = "tags::QueueTimeout")]
    pub queue: Option<i64>,
    /// It gets no memory, and gets the root file system even of a source that has volumes but no disk.
    #[serde(with = "tags::ForkFilesOnly")]
    pub files_only: Option<()>,
    /// Replaces the source's image. A control node sets it if [`Self::copies_root`] of a running source.
    #[serde(with = "tags::ForkImage")]
    pub image: Option<std::sync::Arc<crate::image_name::ImageContent>>,
    /// Its lifetime in nanoseconds. None: it expires with the source.
    pub ttl: Option<i64>,
    /// See [`crate::CreateSandbox::wait`].
    pub wait: Option<i64>,
}

/// The two steps of a fork that includes its source's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ForkMemory {
    /// Create nothing, and suspend the source if it runs.
    Save,
    /// Fail unless the memory that the source has is in the store. Resume the source if `Save` has suspended it.
    Copy,
}

/// A checkpoint that an agent has uploaded, or its statement that a volume is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointOffer {
    /// The agent.
    pub agent: AgentId,
    /// The volume.
    pub volume: VolumeId,
    /// Must be the volume's [`crate::Pin::since`].
    pub pin: Timestamp,
    /// The newest attachment that the agent knew when it captured the data.
    pub attachment: Timestamp,
    /// Must be the name of the volume's head.
    pub parent: Option<String>,
    /// None: the data has not changed since `parent`.
    pub checkpoint: Option<Checkpoint>,
    /// The newest request that the agent knew before it captured the data; 0 if none.
    pub request: Timestamp,
    /// The [`crate::Damage::repair`] for which the agent has read and verified all that the checkpoint shares.
    #[serde(with = "tags::Repair")]
    pub repair: Option<Uuid>,
    /// The attachment had ended, and the volume was unmounted.
    pub is_final: bool,
    /// The agent had to repair the file system, which may have lost or moved files.
    pub repaired: bool,
}

/// An image of a volume, as its agent reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCopy {
    /// Generated by the agent.
    pub id: Uuid,
    /// The volume, which may no longer exist.
    pub volume: VolumeId,
    /// The volume's name.
    pub name: VolumeName,
    /// The cluster that last assigned it.
    pub cluster: Uuid,
    /// The pin under which it was last assigned.
    pub pin: Timestamp,
    /// The size of the image.
    pub size_bytes: u64,
    /// The name of the checkpoint that has exactly its data.
    pub matches: Option<String>,
    /// Whether it is mounted.
    pub mounted: bool,
}
