//! Parses the texts that both the command line and a server check. It touches nothing.
//!
//! Internal to Sandkeeper: any release may change it.

#![allow(missing_docs, reason = "only sibling crates use what is not re-exported")]

pub mod preview_host;
pub mod selector;
pub mod ssh_key;
