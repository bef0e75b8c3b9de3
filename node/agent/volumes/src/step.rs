//! The steps that the planner issues, and their outcomes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_proto::v1::{Checkpoint, CheckpointOffer, RepairOrder};
use sandkeeper_store::CheckpointRef;
use uuid::Uuid;

use crate::disk_space::Shortfall;
use crate::error::MountError;
use crate::image_id::image_id;
use crate::record::Record;
use crate::temp_file::TempFile;

/// A capture fails if it cannot clone the frozen image within this time.
pub(crate) const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);

/// A volume that is ready for a sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mounted {
    /// The directory to bind into the sandbox. The simulated manager returns an empty path.
    pub path: PathBuf,
    /// The directory is empty, so the caller may change its owner to the sandbox's user.
    pub is_new: bool,
}

/// A unit of work. A *copy* is a writable image of a volume. A *checkpoint image* is a read-only image with the
/// data of a checkpoint, and is identified by an [`image_id`].
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Makes the image directory available.
    Open,
    Close,
    /// Measures the free disk space and the usage of these mounted copies.
    Measure(Vec<Uuid>),
    /// Creates the image of a new copy. A later step stores the record.
    Create(Record, Source),
    /// Stores the record without `matches`, grows the image, and mounts it. The image of a marked copy is
    /// only extended, and then counts as mounted.
    Mount(Record),
    Unmount(Record),
    Save(Record),
    Remove(Record),
    Capture(Box<Capture>),
    Upload(Arc<Upload>),
    Download(Download),
    Verify(Verify),
    Repair(Box<Repair>),
    /// Clones a checkpoint image for a ready pool.
    Prepare(String),
    /// Deletes a checkpoint image.
    Evict(String),
    /// Renames checkpoint images from their digests, by which release 0.2.0 names them, to their ids.
    Rename(Vec<ImageRename>),
}

#[derive(Clone, Debug)]
pub(crate) struct ImageRename {
    pub digest: String,
    pub id: String,
}

/// Where the data of a new copy comes from.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Empty,
    /// An older copy that matches the head. It is consumed.
    Copy(Uuid),
    /// A prepared clone. It is consumed.
    Clone(Arc<TempFile>),
    Image(String),
}

/// Takes a consistent snapshot of a copy.
#[derive(Clone, Debug)]
pub(crate) struct Capture {
    pub record: Record,
    pub mounted: bool,
    /// The copy has not changed since the head if its write counter still has this value.
    pub clean_at: Option<u64>,
    pub purpose: Purpose,
}

impl Capture {
    /// Whether a virtual machine may be writing to the image.
    pub(crate) fn has_guest(&self) -> bool {
        self.mounted && self.record.vm_written
    }
}

/// The identity and parent of the checkpoint that a snapshot is uploaded as.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Purpose {
    pub cluster_id: String,
    pub sequence: u64,
    pub parent: Option<CheckpointRef>,
    /// The offer, still without its checkpoint. `None` for a salvage upload.
    pub offer: Option<CheckpointOffer>,
}

impl Purpose {
    /// Whether only the checkpoint interval caused this upload, so that nobody waits for it.
    pub(crate) fn is_periodic(&self) -> bool {
        self.offer.as_ref().is_some_and(|offer| !offer.is_final && offer.checkpoint_request == 0)
            && !self.is_repair()
    }

    /// Whether the parent is known to be damaged, so that the upload must read what it shares.
    pub(crate) fn is_repair(&self) -> bool {
        self.offer.as_ref().is_some_and(|offer| !offer.repair_id.is_empty())
    }
}

/// A consistent image of a copy at one time.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub file: TempFile,
    /// The copy has not changed, so there is no file. The upload only checks that the store has the parent.
    pub is_parent: bool,
    /// In Unix nanoseconds.
    pub time: i64,
    pub used_bytes: u64,
    /// The value that the write counter of a mounted copy keeps until the copy changes again.
    pub clean_at: Option<u64>,
    pub frozen: Duration,
    /// The file system was damaged and has been repaired since the last recorded checkpoint.
    pub repaired: bool,
}

/// A snapshot on its way to the store.
pub(crate) struct Upload {
    pub record: Record,
    pub purpose: Purpose,
    pub snapshot: Snapshot,
    /// What earlier attempts have uploaded.
    pub resume: tokio::sync::Mutex<Option<sandkeeper_store::Upload>>,
}

impl std::fmt::Debug for Upload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upload").field("purpose", &self.purpose).finish_non_exhaustive()
    }
}

/// Fetches a checkpoint image.
#[derive(Clone, Debug)]
pub(crate) struct Download {
    /// The namespace of the volume that waits for it. `None` for a ready pool.
    pub namespace: Option<String>,
    pub checkpoint: CheckpointRef,
    /// An older copy of the same volume. Only the blocks that it lacks are downloaded.
    pub base: Option<Uuid>,
    /// Set if the download is for a ready pool: the bytes that it must leave free for the pinned volumes to grow.
    pub headroom: Option<u64>,
}

/// Checks that the store has some checkpoints, before the agent gives up data that could repair them.
#[derive(Clone, Debug)]
pub(crate) struct Verify {
    pub checkpoints: Vec<CheckpointRef>,
    /// Otherwise only the sizes of their packs are compared.
    pub reads_data: bool,
}

impl Verify {
    pub(crate) fn id(&self) -> String {
        self.checkpoints.iter().map(|checkpoint| checkpoint.name.as_str()).collect()
    }
}

/// Uploads the damaged parts of a checkpoint again.
#[derive(Clone, Debug)]
pub(crate) struct Repair {
    pub order: RepairOrder,
    pub checkpoint: Checkpoint,
    /// The ids of the checkpoint images that may have its blocks.
    pub images: Vec<String>,
    /// The copies that may have its blocks.
    pub copies: Vec<Record>,
}

/// The result of a step that succeeded.
#[derive(Debug)]
pub(crate) enum Outcome {
    Done,
    /// The ids of the checkpoint images.
    Opened(Vec<String>),
    Measured {
        shortfall: Shortfall,
        used: Vec<(Uuid, u64)>,
        /// The copies whose file system has stopped after an I/O error.
        failed: Vec<Uuid>,
    },
    /// The file system of the image directory has shut down, for example because the disk below it was full.
    StorageFailed,
    /// The image was empty and now has a new file system.
    Formatted,
    Mounted {
        mounted: Mounted,
        /// The write counter, if the mount left the data as it was.
        clean_at: Option<u64>,
        /// The file system was damaged, and was repaired before it was grown.
        repaired: bool,
    },
    /// The copy has not changed since the head.
    Unchanged,
    Captured(Snapshot),
    Uploaded {
        /// `None` if the snapshot equals its parent.
        checkpoint: Option<Checkpoint>,
        /// The snapshot has become a checkpoint image.
        kept: bool,
        /// A description of the parent checkpoint's damage in the store, if any.
        parent_damage: Option<String>,
    },
    /// `None` if the checkpoint is intact.
    Repaired(Option<Checkpoint>),
    Prepared(TempFile),
}

/// Why a step failed.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The store is unreachable. A mount keeps waiting.
    Unavailable(String),
    /// The disk has no space for a ready pool. A mount of the same checkpoint makes its own attempt.
    NoSpace(String),
    /// The cluster's store lacks a part of a checkpoint. A mount that depends on the step fails.
    Damaged(String),
    /// The store lacks a part of the checkpoint with this name, in a step that checks several.
    DamagedAmong {
        checkpoint: String,
        reason: String,
    },
    /// A mount that depends on the step fails.
    Failed(MountError),
    Cancelled,
}

impl From<anyhow::Error> for Fault {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error.into())
    }
}

/// Identifies a step across its attempts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Open,
    Close,
    Rename,
    Measure,
    Attach(String),
    Unmount(Uuid),
    Save(Uuid),
    Remove(Uuid),
    Capture(Uuid),
    Upload(Uuid),
    Download(String),
    Verify(String),
    /// The id of the repair, and the digest of the checkpoint.
    Repair(String, String),
    Prepare(String),
    Evict(String),
}

/// Steps in one lane run one at a time. Uploads have their own lane, so a mount never waits for one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Storage,
    Measure,
    Volume(String),
    Upload(Uuid),
    Image(String),
    Verify(String),
    Repair(String),
}

impl Step {
    /// The volume on whose copy the step works.
    pub(crate) fn volume_id(&self) -> Option<&String> {
        match self {
            Self::Create(record, _)
            | Self::Mount(record)
            | Self::Unmount(record)
            | Self::Save(record)
            | Self::Remove(record) => Some(&record.volume_id),
            Self::Capture(capture) => Some(&capture.record.volume_id),
            Self::Upload(upload) => Some(&upload.record.volume_id),
            _ => None,
        }
    }

    pub(crate) fn key(&self) -> Key {
        match self {
            Self::Open => Key::Open,
            Self::Close => Key::Close,
            Self::Rename(_) => Key::Rename,
            Self::Measure(_) => Key::Measure,
            Self::Create(record, _) | Self::Mount(record) => Key::Attach(record.volume_id.clone()),
            Self::Unmount(record) => Key::Unmount(record.copy_id),
            Self::Save(record) => Key::Save(record.copy_id),
            Self::Remove(record) => Key::Remove(record.copy_id),
            Self::Capture(capture) => Key::Capture(capture.record.copy_id),
            Self::Upload(upload) => Key::Upload(upload.record.copy_id),
            Self::Download(download) => Key::Download(image_id(&download.checkpoint)),
            Self::Verify(verify) => Key::Verify(verify.id()),
            Self::Repair(repair) => {
                Key::Repair(repair.order.repair_id.clone(), repair.checkpoint.digest.clone())
            }
            Self::Prepare(image) => Key::Prepare(image.clone()),
            Self::Evict(image) => Key::Evict(image.clone()),
        }
    }

    pub(crate) fn lane(&self) -> Lane {
        match self {
            Self::Open | Self::Close | Self::Rename(_) => Lane::Storage,
            Self::Measure(_) => Lane::Measure,
            Self::Create(record, _)
            | Self::Mount(record)
            | Self::Unmount(record)
            | Self::Save(record)
            | Self::Remove(record) => Lane::Volume(record.volume_id.clone()),
            Self::Capture(capture) => Lane::Volume(capture.record.volume_id.clone()),
            Self::Upload(upload) => Lane::Upload(upload.record.copy_id),
            Self::Download(download) => Lane::Image(image_id(&download.checkpoint)),
            Self::Verify(verify) => Lane::Verify(verify.id()),
            Self::Repair(repair) => Lane::Repair(repair.checkpoint.digest.clone()),
            Self::Prepare(image) | Self::Evict(image) => Lane::Image(image.clone()),
        }
    }
}
