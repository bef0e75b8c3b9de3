//! Consensus: openraft and the components that it requires.
//!
//! | file | what |
//! | --- | --- |
//! | `node` | one member of the group: start, propose, read, status, membership changes, leadership transfer, shutdown |
//! | `state_machine`, `snapshots` | applying entries, and snapshots |
//! | `reads`, `leadership` | read indexes, and since when this node may decide |
//! | `network`, `peers`, `codec` | outgoing peer traffic |
//! | `peer_service`, `transfer` | incoming peer traffic |
//! | `digests` | the digests of a peer's state |
//! | `silence` | when peers last heard from agents |
//! | `history` | history that only peers have: fetched and verified, and read from them until then |
//! | `bootstrap`, `admission` | forming a cluster, joining one, finding members that have moved, and checking what a joining node claims |
//!
//! Architecture invariants: only this directory calls openraft. No read depends on a clock (there are no lease reads).
//! Every wait has a deadline of our own, because openraft may drop waiters without waking them (#1761).

mod admission;
pub mod bootstrap;
pub mod codec;
pub mod digests;
mod fatal;
#[cfg(test)]
mod fuzz;
pub mod history;
mod leadership;
mod local_node;
mod messages;
mod network;
pub mod node;
pub mod page_service;
pub mod peer_service;
pub mod peers;
mod reads;
mod replay;
pub mod silence;
pub mod snapshots;
mod state_machine;
mod transfer;

#[cfg(test)]
mod tests;

pub use leadership::{LeaderTerm, while_leading};
pub use local_node::{LocalNode, OtherCluster, readable_version};
pub use node::RaftNode;
pub use node::membership::MembershipError;
pub use node::participation::REMOVED;
pub use reads::ReadError;

#[doc(hidden)]
pub use crate::replica;

#[doc(hidden)]
pub mod types {
    pub use sandkeeper_control_log::raft_types::*;

    pub use super::snapshots::Snapshot;
}
