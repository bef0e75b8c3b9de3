//! Keeps one state identical on all control nodes, with Raft.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-control`.
//!
//! It owns the Raft group, the peer port, the applied state and its history, and the node's certificates. It writes the
//! history index itself, and entries and snapshots through `sandkeeper-control-log`. It decides nothing about sandboxes, and
//! calls no agent. openraft implements the algorithm of <https://raft.github.io/raft.pdf>, and this crate supplies its
//! network, timers and state machine.
//!
//! # Terms and elections
//!
//! Time is divided into numbered *terms*, each with at most one leader. Every message carries a term, and a node rejects
//! those of an older one.
//!
//! A follower that has not heard its leader for the election timeout first asks for *pre-votes*, which change nothing.
//! A node that was merely cut off therefore cannot depose a working leader. With a majority of them, it begins the next
//! term and asks for votes. A node votes once in a term, and only for a candidate whose log is at least as recent as its
//! own. Any two majorities share a node, so the winner has every committed entry.
//!
//! Followers campaign in turns, to avoid split votes (`raft/node/elections.rs`). They do not wait for the timeout if the
//! leader's port refuses connections (`dead_leader.rs`), or if it transfers its leadership (`hand_over.rs`).
//!
//! # Replication
//!
//! ```text
//! leader                                            follower
//!   append 8 ── entry 8, after 7 of term 3 ───────►  has 7 of term 3: append 8
//!   sync                                             sync
//!            ◄─ stored up to 8 ────────────────────
//!   a majority has 8: commit, apply
//!            ── committed up to 8 ────────────────►  apply
//! ```
//!
//! A follower accepts entries only if it has the one before them, so two logs that agree on an entry agree on all earlier
//! ones. Otherwise the leader searches for the last common entry, and replaces what follows. Appends are pipelined over one
//! stream (`raft/network/append.rs`). A follower that needs purged entries gets a snapshot, and fetches the [`history`] later.
//!
//! Every node applies committed entries in order to the same pure state machine, and publishes each result as an immutable
//! view ([`replica`]). Nodes compare digests of their states, and one that differs from the majority stops ([`verification`]).
//!
//! A new leader does not know which of its entries are committed. It commits an empty entry of its own term, which commits
//! all before it. Only when that is applied does it get a [`raft::LeaderTerm`], and with it the right to decide.
//!
//! # Reads
//!
//! A node's view may be stale, and a leader may have been deposed without knowing. For a linearizable read, the leader
//! notes its commit index, and has a majority confirm that it still leads. The reading node waits until it has applied
//! this *read index* (`raft/reads.rs`). No clock is involved.
//!
//! # Membership
//!
//! A new node joins as a *learner*, which receives the log but does not vote, and is promoted when it has caught up. Where
//! a majority of the old voters could miss one of the new, the change passes through a *joint* membership that needs both.
//!
//! Start with [`raft::RaftNode`].

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod clock;
pub mod disk;
pub mod history;
pub mod raft;
pub mod replica;
pub mod security;
pub mod verification;
pub mod wall_clock;

/// The program's allocator, so that tests measure the same one.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
