//! Runs sandboxes as processes, containers or virtual machines, and runs jobs and tasks in them.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns the agent's settings, the [`runtime::Runtime`] trait with its implementations, and the sandboxes' networks. It
//! touches shims, images, volumes, containerd and QEMU, and dials the tunnels of tasks. It does not decide which sandboxes exist.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod activity;
pub mod config;
mod duplex;
pub mod history;
pub mod host;
pub mod job;
pub mod network;
pub mod pressure;
pub mod readiness;
pub mod runtime;
mod shared_shim;
pub mod stages;
pub mod supply;
pub mod tunnel;
pub mod tunnel_connections;
pub mod usage;
