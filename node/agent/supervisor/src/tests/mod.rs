//! Tests with a real supervisor, which is `examples/supervisor.rs`, and real processes.

mod autostart;
mod detached;
mod exec;
pub(crate) mod harness;
mod init;
mod sessions;
mod shutdown;
mod watchers;
