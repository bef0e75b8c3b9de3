//! Events about volumes and volume snapshots. Variants are append-only.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Checkpoint, CheckpointChange, SavedMemory, SnapshotName, VolumeId, VolumeName};
use crate::values::ids::{AgentId, Generation, Label, Timestamp};

/// The volume or snapshot that an event is about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeSubject {
    /// A volume.
    Volume(VolumeId, VolumeName),
    /// A snapshot.
    Snapshot(Uuid, SnapshotName),
}

impl VolumeSubject {
    /// The id of the volume or snapshot.
    pub fn id(&self) -> Uuid {
        match self {
            Self::Volume(id, _) | Self::Snapshot(id, _) => *id,
        }
    }

    /// Its namespace.
    pub fn namespace(&self) -> &Label {
        match self {
            Self::Volume(_, name) => &name.namespace,
            Self::Snapshot(_, name) => &name.namespace,
        }
    }
}

/// What happened to a volume. The subject also names the agent to which it is pinned, and its holder. Periodic
/// checkpoints omit the holder, so that they do not fill its history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeEvent {
    /// It was created.
    Created {
        /// Its size.
        size_bytes: u64,
        /// The id and name of the snapshot that it starts from.
        snapshot: Option<(Uuid, Label)>,
        /// The data that it starts with.
        head: Option<Checkpoint>,
        /// The agent that probably has that data.
        cached_on: Option<AgentId>,
    },
    /// This generation of the holder is its only writer. The volume is pinned to the subject's agent.
    Attached {
        /// The generation.
        generation: Generation,
    },
    /// That generation is gone. The volume stays pinned.
    Detached {
        /// The generation.
        generation: Generation,
    },
    /// A checkpoint is requested. The time of this event identifies the request.
    CheckpointRequested,
    /// A checkpoint is recorded.
    Checkpointed {
        /// The new head. None: the volume is unchanged.
        checkpoint: Option<Checkpoint>,
        /// The newest request that it fulfils; 0 if none.
        request: Timestamp,
    },
    /// The head has all of its data, so it can be attached on any agent.
    Unpinned,
    /// It was unpinned without a final checkpoint.
    PinBroken {
        /// The time of the data with which it continues. None: it is empty.
        data_from: Option<Timestamp>,
    },
    /// It has grown.
    Resized {
        /// The new size.
        size_bytes: u64,
    },
    /// It no longer exists.
    Deleted,
    /// A machine volume has a memory image. This and the next two events came with version 10.
    MemorySaved(SavedMemory),
    /// Its memory image must not be used.
    MemoryDiscarded,
    /// A detached machine volume or disk has neither data nor a pin any more.
    Emptied,
    /// Its head has changed other than by a new checkpoint. Since version 11.
    HeadChanged(CheckpointChange),
    /// The next generation does not get the files on this machine volume. Since version 18.
    FilesDiscarded,
}

/// What happened to a volume snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotEvent {
    /// It was created.
    Created {
        /// Where it comes from.
        origin: SnapshotOrigin,
        /// Its data. None: it is empty, or is a salvage snapshot that is not uploaded yet.
        checkpoint: Option<Checkpoint>,
        /// Clones to keep prepared on each agent.
        ready: u32,
    },
    /// The number of prepared clones has changed.
    ReadyChanged {
        /// The new number.
        ready: u32,
    },
    /// The upload of a salvage snapshot is complete.
    Salvaged(Checkpoint),
    /// It no longer exists.
    Deleted,
    /// Its checkpoint has changed. Since version 11.
    CheckpointChanged(CheckpointChange),
}

/// Where a snapshot comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotOrigin {
    /// The volume, which may no longer exist.
    pub volume: VolumeId,
    /// The volume's name.
    pub volume_name: VolumeName,
    /// The volume's size.
    pub size_bytes: u64,
    /// The agent that had the data.
    pub agent: Option<AgentId>,
    /// For a salvage snapshot, the pin of the copy that it preserves, or 0 if it was found in the store.
    pub salvaged_pin: Option<Timestamp>,
}
