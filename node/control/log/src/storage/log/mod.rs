//! The Raft log and vote on sled.
//!
//! ```text
//! DATA/log/meta/                       vote, purged log id, format version
//! DATA/log/journal                     all that was done to the newest database, durably
//! DATA/log/end                         where the journal begins; what was durable, so that a loss is found
//! DATA/log/log-00000000000000000000/   blocks of entries from index 0 on
//! DATA/log/log-00000000000000183442/   the next database, begun after 24 MiB of journal
//! DATA/log/removed-…/                  no longer kept, or truncated: being deleted
//! DATA/log/fetching/                   databases with history that comes from a peer, until it is verified
//! ```
//!
//! One thread (`writer`) takes appends, votes, truncations and purges from a queue, in order. It makes all queued
//! appends durable with one write and one `fdatasync` of the [`journal`], and only then acknowledges them. Another
//! thread (`writer::flusher`) inserts them into the newest database, which is synced when it is sealed and rebuilt from the
//! journal at each start. Entries are readable from memory (`tail`) as soon as they are appended. Entries that Raft
//! purges stay in the same databases as history until they are trimmed. Entries that a snapshot skipped are fetched
//! from a peer (`fetched`). Databases are removed whole, because deleting keys in sled is slow and never frees space.
//!
//! A simulation replaces the files and threads with a [`MemoryDisk`] and one task (`writer::memory`).
//!
//! # Formats
//!
//! `block` describes the values of the log databases, `journal::record` what the journal is made of, `meta` the other
//! records. All carry a magic, a version and a CRC.

mod block;
pub mod check;
mod database;
mod databases;
mod end;
mod fetched;
mod journal;
mod memory_disk;
mod meta;
mod newest;
mod open;
mod options;
mod promised;
mod reader;
mod reaper;
mod shared;
mod sled_directory;
mod stats;
mod store;
mod tail;
mod writer;

pub use fetched::FetchedLog;
pub use memory_disk::{DiskAccess, MemoryDisk};
pub use meta::HistoryStart;
pub use options::LogOptions;
pub use reader::{HistoryError, LogReader};
pub use stats::LogStats;
pub use store::LogStore;

#[cfg(test)]
mod tests;
