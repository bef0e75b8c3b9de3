//! Damage to a recorded checkpoint, and faults of an agent's copy.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Checkpoint, VolumeId};
use crate::values::ids::{AgentId, Timestamp};

/// A checkpoint depends on an object that is missing from the store or corrupt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Damage {
    /// Identifies the repair. It owns the objects that agents upload for it.
    pub repair: Uuid,
    /// What is wrong.
    pub reason: String,
}

/// What happened to the head of a volume, or to the checkpoint of a snapshot. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CheckpointChange {
    /// It cannot be restored.
    Damaged(Damage),
    /// It is intact again, or this checkpoint with the same data replaces it.
    Repaired(Option<Checkpoint>),
    /// An operator or user has put this checkpoint in its place.
    Replaced(Checkpoint),
}

impl CheckpointChange {
    /// The checkpoint that takes the place of the previous one.
    pub fn replacement(&self) -> Option<&Checkpoint> {
        match self {
            Self::Repaired(Some(checkpoint)) | Self::Replaced(checkpoint) => Some(checkpoint),
            Self::Repaired(None) | Self::Damaged(_) => None,
        }
    }

    /// The damage that remains.
    pub fn damage(&self) -> Option<&Damage> {
        match self {
            Self::Damaged(damage) => Some(damage),
            Self::Repaired(_) | Self::Replaced(_) => None,
        }
    }
}

/// An agent's report that it cannot use its copy of a pinned volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyFault {
    /// The agent.
    pub agent: AgentId,
    /// The volume.
    pub volume: VolumeId,
    /// Must be the volume's [`crate::Pin::since`].
    pub pin: Timestamp,
    /// The attachment for which the copy was last mounted.
    pub attachment: Timestamp,
    /// What is wrong.
    pub kind: FaultKind,
}

/// Why a copy cannot be used. Variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FaultKind {
    /// It does not descend from the head, because the agent's disk has gone back in time.
    Stale,
    /// Its file system has stopped after an I/O error, and works again only after a new mount.
    Failed,
}
