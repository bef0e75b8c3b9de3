//! What the parts of an agent share.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns the types of sandboxes, the ledger, the lease, log files and metrics. It touches the data directory, the boot
//! clock, and the host's namespaces and mounts. It starts no sandbox, and calls no control node.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod apparmor;
pub mod boottime;
pub mod capacity;
pub mod ended;
pub mod errors;
pub mod files;
pub mod host_dirs;
pub mod lease;
pub mod ledger;
pub mod logs;
mod message_error;
pub mod metrics;
pub mod netns;
pub mod overlay;
pub mod spec;
pub mod table;
pub mod userns;

pub use sandkeeper_system::causes;
