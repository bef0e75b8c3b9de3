//! Reads and packs trees of files.
//!
//! Architecture invariant: contexts, layers and the results of commands are untrusted, so the kernel follows none of
//! their links. A tree is read only while no command can change it, or through open directories.

mod archive;
mod changes;
mod layer;
mod pack;
mod records;
mod sparse;
mod tree;
mod walk;

pub(crate) use self::archive::{max_unpacked, set_owners};
pub(crate) use self::changes::{Change, ChangeTime, Changes, Kind, Stamp, TreeSummary};
pub(crate) use self::layer::{Layer, write_archive, write_gzip, write_layer};
pub(crate) use self::pack::{PackHost, PackOptions, Packer};
pub(crate) use self::tree::{Match, Tree};
pub(crate) use self::walk::{disk_usage, remove_tree, walk_live};
