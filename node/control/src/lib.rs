//! A control node: Raft log, state, gRPC API, decider, applier.
//!
//! Modules form layers, which `docs/develop/architecture.md` lists.

mod access;
pub mod agents;
pub mod api;
mod api_runtime;
pub mod applier;
pub mod backup;
pub mod clock;
pub mod commands;
pub mod config;
pub mod decider;
pub mod disk;
pub mod history;
pub mod http;
mod ingress;
pub mod inspect;
mod limits;
pub mod metrics;
pub mod raft;
pub mod raft_types;
pub mod recover;
pub mod replica;
mod rpcs;
mod scheduled_backups;
pub mod secrets;
pub mod security;
pub mod selector;
pub mod server;
mod sessions;
pub mod ssh_key;
pub mod storage;
mod traces;
mod verification;
mod versions;
mod volume_store;
mod waiters;
mod wall_clock;
mod wire;

pub use api_runtime::{runtime_builder, worker_threads};

/// The program's allocator, so that tests measure the same one.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
