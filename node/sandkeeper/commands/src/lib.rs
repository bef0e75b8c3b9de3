//! The clients' commands of `sandkeeper`, grouped by subject. They work on Linux, macOS and Windows.
//!
//! Internal to Sandkeeper: any release may change it.
//!
//! Architecture invariant: this crate depends on no server's crate. What differs between systems is in the modules `os` of
//! `sandkeeper-cli-base` and `sandkeeper-system`.

#![allow(missing_docs, clippy::missing_panics_doc, reason = "only the command line uses this crate")]

pub mod access;
pub mod cluster;
mod command;
mod dispatch;
mod egress;
mod events;
pub mod fleet;
mod image;
mod input;
mod judge;
mod labels;
mod mcp;
pub mod namespace;
pub mod nodes;
mod preview_origins;
mod previews;
pub mod runtime;
mod sandbox;
mod spec;
pub mod support;
pub mod target;
pub mod template;
#[cfg(test)]
mod test_line;
pub mod volume;
pub mod workload;

pub use command::ClientCommand;
pub use dispatch::run;
