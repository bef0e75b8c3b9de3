//! The gRPC services that clients and agents call.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-control`.
//!
//! It owns the API port: authentication, authorization, rate limits, the conversion of messages, and the relay of tasks.
//! It also sends jobs and builds to agents. It reads the replica's views, stores blobs in the volume store, and asks Raft for
//! membership changes, transfers and snapshots. It changes the state only through the leader's commands.

#![allow(missing_docs, reason = "only sibling crates use what is not re-exported")]

mod access;
pub mod agents;
mod bulk;
mod limits;
pub mod services;
pub mod ssh_key;

/// The program's allocator, so that tests measure the same one.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
