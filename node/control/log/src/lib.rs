//! What a control node keeps on disk: the Raft log and vote, snapshots, and its identity.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-control`.
//!
//! It owns the data directory, and is the only crate that uses sled. It opens no socket, and does not interpret events.
//!
//! # What Raft needs from a disk
//!
//! An entry is committed once a majority of the nodes has stored it. If one of them forgot the entry in a crash, another
//! majority could elect a leader without it. A node that forgot its vote could vote twice, and give one term two leaders.
//! So a node responds to an append or a vote only after `fdatasync` has returned.
//!
//! # The life of an entry
//!
//! ```text
//! append ──► tail ──────► journal ───────► sled database ──► history ──────► deleted
//!            in memory    durable, and     indexed           purged by       with its
//!            and readable acknowledged                       Raft, but kept  database
//! ```
//!
//! 1. An appended entry is readable from memory at once. A leader therefore sends it to its followers while its own disk
//!    is still writing.
//! 2. The *writer* thread takes all queued appends, writes them to the journal, and syncs once. This is group commit: a
//!    slower disk makes larger batches, not a longer queue.
//! 3. The *flusher* thread inserts them into the newest sled database. sled's `flush` does not sync, so that database is
//!    not trusted after a crash. Each start rebuilds it from the journal.
//! 4. When the journal is full, the database is synced and *sealed*, and a new one begins.
//! 5. Once a snapshot covers the entry, Raft *purges* it. That only moves a marker, and watches and audits still read it.
//! 6. Retention deletes the oldest database whole, because deleting keys in sled frees no space.
//!
//! A follower may have uncommitted entries of a deposed leader. Raft *truncates* them. Truncations, votes and purges pass
//! through the writer's queue too, so the disk sees all of them in Raft's order.
//!
//! # After a crash
//!
//! A power cut can tear the journal's last write. Nobody was told that it is stored, so it is dropped. A damaged disk
//! can look the same but lose acknowledged entries. The file `end` therefore records how much was durable. If less is
//! found, or a checksum before that point is wrong, the node does not start, and must be rebuilt from its peers.
//!
//! A failed sync is never retried. The kernel may have dropped the pages, and a second sync would falsely succeed.
//!
//! Start with [`storage::log`] for the files, and [`raft_types`] for what an entry holds.

#![allow(missing_docs, reason = "only sibling crates use what is not re-exported")]

pub mod raft_types;
pub mod storage;
