//! Whole nodes in one process: real sockets on loopback, real logs in temporary directories.

mod bootstrap;
mod copies;
mod group;
mod history;
mod joint;
mod membership;
mod million;
mod replay;
mod rig;
mod slow_network;
mod snapshots;
mod transfer_target;
mod types;
#[cfg(debug_assertions)]
mod wrong_snapshot;
