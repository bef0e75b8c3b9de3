//! Tests with a real supervisor, which is `examples/supervisor.rs`, and real processes.

mod detached;
mod exec;
pub(crate) mod harness;
mod init;
mod sessions;
mod watchers;
