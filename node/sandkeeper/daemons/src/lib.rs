//! Runs a control node, an agent or a gateway as a process: `sandkeeper server`, `agent` and `gateway`.
//!
//! Internal to Sandkeeper: any release may change it.
//!
//! Each command resolves its flags and its [`settings`] file into a configuration, and starts [`logging`] and signal
//! handling as a [`service`]. SIGHUP reloads the settings.

#![allow(missing_docs, clippy::missing_panics_doc, reason = "only the command line uses this crate")]

pub mod agent;
mod audit;
#[cfg(feature = "planted-bugs")]
pub mod failpoints;
pub mod gateway;
mod image;
pub mod join_token;
pub mod logging;
pub mod machine;
pub mod node_name;
mod reload;
pub mod server;
pub mod service;
pub mod settings;
pub mod traces;
