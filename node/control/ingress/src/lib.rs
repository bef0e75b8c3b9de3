//! Bounds what connections and unfinished requests may cost a control node.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-control`.
//!
//! It owns the budgets for sockets and uploads on the peer, API and HTTP ports, the pacing of bulk data, and the table
//! of RPCs. It sees bytes and paths, but neither the state nor the disk.

#![allow(missing_docs, reason = "only sibling crates use what is not re-exported")]

pub mod bounds;
pub mod pacing;
pub mod rpcs;
