//! Snapshots of the state, as files: `DATA/snapshots/snapshot-<last index, 20 digits>-<term>.sk`.
//!
//! A snapshot is written to a temporary file, fsynced and renamed, and its directory is fsynced, before it is
//! published. The last two are kept. A follower receives the leader's file unchanged, and accepts it only if every
//! checksum and the overall hash match.
//!
//! The content is opaque here: a small header, which is read on open, and a streamed body.

mod file;
mod finished;
mod format;
mod id;
mod receive;
mod store;
mod write;

pub use file::{SnapshotBody, SnapshotFile};
pub use format::{CHUNK_BYTES, MAGIC, MAX_HEADER_BYTES};
pub use id::SnapshotId;
pub use receive::{ReceiveError, SnapshotReceiver};
pub use store::SnapshotStore;
pub use write::SnapshotWriter;

#[cfg(test)]
mod tests;
