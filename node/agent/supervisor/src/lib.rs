//! The supervisor: the part of Sandkeeper that runs inside a sandbox. See `docs/develop/decisions/051-supervisor.md`.
//!
//! ```text
//! agent ── one connection per task ──► server ─┬─► workload
//!                                              ├─► monitor ──► command
//!                                              ├─► file task
//!                                              └─► watcher
//! ```
//!
//! The server keeps the table of processes, and forks a child for each command, file task and watcher. The child takes
//! over the connection.
//!
//! Architecture invariant: every process here has one thread, so it may fork freely. Nothing uses a file or a library of
//! the image, except for reading `/etc/passwd` and `/etc/group`.

mod autostart;
mod config;
mod connection;
mod control;
mod files;
pub mod frame;
mod message;
mod monitor;
mod peer;
mod rootfs;
mod server;
mod sftp;
mod sockets;
mod spawn;
mod system;
#[cfg(test)]
mod tests;
mod tree;
mod user;

pub use config::{Config, PAUSE, ends_pause};
pub use message::STDIN_WINDOW;
pub use rootfs::tmpfs::Tmpfs;
pub use rootfs::{disk_reserve, home, home_owner, layers, passwd, profile, program, trust};
pub use server::{StartError, serve};
pub use system::block_signals;
pub use user::{Accounts, User};
