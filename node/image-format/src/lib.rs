//! Reads what an image consists of: its name, its documents, an archive of it, and the login for its registry. Agents and
//! the command line share this. It has no store, and calls no registry.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod archive;
pub mod configuration;
pub mod credentials;
pub mod error;
#[cfg(test)]
mod fuzz;
pub mod manifest;
pub mod name;
pub mod progress;
