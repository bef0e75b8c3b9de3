//! The processes that supervise sandboxes and outlive their agent.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns a sandbox's processes, control groups, deadlines and exit record. It learns what to do from the files in the
//! sandbox's directory, and never calls a control node. [`shim`] describes the stages.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod download;
pub mod shim;
