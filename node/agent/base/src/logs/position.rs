//! A position in a log that stays valid across rotations and agent restarts.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use prost::Message;
use sandkeeper_system::unix_time;

/// Identifies a file across renames. The inode alone does not, because a rotation frees one for the next file.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct FileId {
    #[prost(uint64, tag = "1")]
    pub(super) inode: u64,
    /// The creation time in Unix nanoseconds, or 0 if the file system does not record it.
    #[prost(uint64, tag = "2")]
    created: u64,
}

impl FileId {
    pub(super) fn from_metadata(metadata: &Metadata) -> Self {
        let created = metadata.created().map_or(0, |time| unix_time::since_epoch(time).as_nanos() as u64);
        Self { inode: metadata.ino(), created }
    }
}

/// An offset in one of a log's files.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Place {
    #[prost(message, required, tag = "1")]
    pub(super) file: FileId,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
}

/// All that a reader needs to continue. Clients hold it across agent upgrades, so the tags must not change.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Position {
    /// The next byte to read.
    #[prost(message, required, tag = "1")]
    pub(super) next: Place,
    /// A checksum of the bytes just before `next`. It detects a file that was truncated and has grown again.
    #[prost(fixed32, tag = "2")]
    pub(super) checksum: u32,
    /// Whether `next` is in the middle of a line, which then already has its timestamp.
    #[prost(bool, tag = "3")]
    pub(super) in_line: bool,
    /// Where the output ends for a reader that does not follow.
    #[prost(message, optional, tag = "4")]
    pub(super) end: Option<Place>,
}
