//! Value types for volumes: names, mounts, checkpoints, and the commands and events about them.

mod command;
mod damage;
mod event;
mod memory;
mod names;
mod rules;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::command::{
    CheckpointOffer, Fork, ForkMemory, LocalCopy, MountRequest, OwnedVolume, VolumeCommand, VolumeRequests,
};
pub use self::damage::{CheckpointChange, CopyFault, Damage, FaultKind};
pub use self::event::{SnapshotEvent, SnapshotOrigin, VolumeEvent, VolumeSubject};
pub use self::memory::SavedMemory;
pub(crate) use self::memory::machine_volume_bytes;
pub use self::names::{SnapshotName, VolumeKind, VolumeName};
pub use self::rules::{
    DEFAULT_VOLUME_BYTES, HOME_PATH, MAX_BROKEN_PINS, MAX_DISK_BYTES, MAX_MOUNTS, MAX_PINNED_VOLUMES,
    MAX_READY_CLONES, MAX_READY_SNAPSHOTS, MAX_VOLUME_BYTES, MAX_VOLUME_SNAPSHOTS, MAX_VOLUMES,
    MIN_VOLUME_BYTES,
};
pub(crate) use self::rules::{check_path, check_size, format_size, format_time};
use crate::encoding::tags;
use crate::values::ids::{Label, Timestamp};

/// Identifies a volume. Names are reused; ids are not.
pub type VolumeId = Uuid;

/// A consistent copy of a volume in the volume store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The name of its manifest in the store.
    pub name: String,
    /// The digest of the manifest, in hex.
    pub digest: String,
    /// See [`crate::Volume::vm_written`]. Snapshots and new volumes inherit it from here.
    #[serde(with = "tags::VmWritten")]
    pub vm_written: Option<()>,
    /// The time of the data.
    pub time: Timestamp,
    /// The size of the image.
    pub size_bytes: u64,
    /// The bytes in use in the image's file system.
    pub used_bytes: u64,
    /// The bytes that it added to the store.
    pub uploaded_bytes: u64,
}

impl Checkpoint {
    /// Whether its texts are short enough to be recorded.
    pub(crate) fn is_bounded(&self) -> bool {
        (1..=256).contains(&self.name.len()) && self.digest.len() <= 128
    }
}

/// A checkpoint's name without the cluster that stores it. A restored cluster's copy has the same key.
pub(crate) fn checkpoint_key(name: &str) -> &str {
    name.split_once("/volumes/").map_or(name, |(_, key)| key)
}

/// A volume in a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mount {
    /// The volume.
    pub volume: VolumeId,
    /// The name of a named volume, or else of the sandbox.
    pub base: Label,
    /// What the sandbox uses it for.
    pub kind: VolumeKind,
    /// Where it is mounted. Empty for a disk and a machine volume.
    pub path: String,
    /// Whether the sandbox cannot write to it.
    pub read_only: bool,
}

impl Mount {
    /// The volume's name, given the sandbox's namespace.
    pub fn name(&self, namespace: &Label) -> VolumeName {
        VolumeName { namespace: namespace.clone(), base: self.base.clone(), kind: self.kind }
    }
}
