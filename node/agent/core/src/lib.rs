//! Keeps a session with every control node, obeys the newest leader, and decides what the runtime does.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns the sessions and the event loop, and starts and stops sandboxes only through the `Runtime` trait.
//!
//! `session` receives a command and puts it in the mailbox. The loop in [`agent`] passes it to `plan`, which decides on
//! actions, and `execute` performs them. Runtimes report back through the same loop. Only the loop changes the table, so
//! every decision sees a stable state. `plan` has no clock and does no I/O: all that it needs comes with the input.

#![allow(missing_docs, reason = "only sibling crates use what is not re-exported")]

pub mod agent;
pub mod control_nodes;
pub mod error;
pub mod essential;
mod execute;
mod mailbox;
mod overcommit;
mod plan;
mod pressure;
mod session;
mod store_relay;
mod volume_sync;
mod wire;
