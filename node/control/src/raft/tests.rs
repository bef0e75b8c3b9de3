//! Whole nodes in one process: real sockets on loopback, real logs in temporary folders.

mod bootstrap;
mod group;
mod heir;
mod history;
mod membership;
mod million;
mod replay;
mod rig;
mod snapshots;
mod types;
#[cfg(debug_assertions)]
mod wrong_snapshot;
