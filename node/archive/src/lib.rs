//! Files as tar streams, on either side of a copy.
//!
//! A stream is untrusted, whether it goes from a sandbox to a user's machine or the other way. Extraction never writes
//! outside its destination, and it changes the destination only after the whole stream has arrived.
//!
//! Architecture invariant: no threads and no async runtime, because this code runs in forked processes.

mod attributes;
mod compression;
mod entry;
mod error;
mod install;
mod os;
mod pack;
mod sparse;
mod spellings;
mod staging;
mod unpack;

pub use attributes::Owner;
pub use compression::Compression;
pub use error::ArchiveError;
pub use pack::{PackOptions, pack, pack_with, top_level_name};
pub use staging::{TEMPORARY_PREFIX, temporary_name};
pub use unpack::{Place, UnpackOptions, unpack, unpack_with};

#[cfg(test)]
mod tests;
