//! Incremental checkpoints of sparse disk images in an object store.
//!
//! An image is divided into fixed-size blocks. A checkpoint is a *manifest* that lists every non-zero block with its
//! hash and its position in a *pack*, which is a sequence of compressed blocks. A checkpoint writes packs only for the
//! blocks that differ from its parent, and shares the parent's other packs. Objects are immutable, and the manifest is
//! written last. `docs/reference/volume-store.md` describes the layout and the formats.
//!
//! This crate does not know which checkpoints are in use. The caller records them, and names them to
//! [`Store::collect`].
//!
//! An agent without credentials uses [`Store::relayed`], whose requests a control node serves with a [`RelayServer`].
//!
//! The store also holds blobs ([`BlobRef`]). [`BackupStore`] keeps backups of the cluster state in the same kinds of store.

mod adopt;
mod backend;
mod backups;
mod blobs;
mod checkpoint;
mod collect;
mod download;
mod error;
mod formats;
mod image;
mod marker;
mod packer;
mod progress;
mod relay;
mod relay_budget;
mod relay_server;
mod republish;
mod search;
mod store;
mod store_url;
#[cfg(test)]
mod tests;
mod upload;
mod verify;

pub use backend::buffers::BLOB_PART_BYTES;
#[doc(hidden)]
pub use backend::connect::connect_through;
pub use backups::{BackupId, BackupStore, BackupStoreError};
pub use blobs::{BlobPart, BlobRef};
pub use checkpoint::{Checkpoint, CheckpointRef, Target};
pub use collect::{Collection, Roots};
pub use error::Error;
pub use formats::label::Label;
pub use formats::manifest::MAX_IMAGE_BYTES;
pub use formats::names::is_stored_by;
pub use progress::Progress;
pub use relay::{Checked, Relay, Scope};
pub use relay_server::{RelayServer, Rights};
pub use search::Found;
pub use store::Store;
pub use store_url::{InvalidUrl, StoreUrl};
pub use upload::Upload;
pub use verify::Verifier;
