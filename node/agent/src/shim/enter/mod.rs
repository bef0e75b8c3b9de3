//! What is started in a sandbox beside its own command.
//!
//! ```text
//! agent ──order, open files──► outside ──forks──► inside ──becomes──► command
//!   ▲                            │  reaps, passes signals on
//!   └────── words, in lines ─────┘
//! ```
//! The first program stays outside of the sandbox, where nothing that happens there reaches it; a process namespace can be
//! entered by children only. When the socket to the agent ends, whoever asked for the command has gone, or the agent has:
//! it ends the command. If it is killed itself, the kernel kills the command.

mod copy;
mod host;
mod inside;
mod outside;
mod protocol;

pub(crate) use host::Host;
pub(super) use outside::run as run_outside;
pub(crate) use protocol::{FilesTask, Order, Report, Task};
