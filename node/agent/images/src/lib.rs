//! Pulls, imports, unpacks and evicts an agent's images.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns the agent's image store, or its images in containerd. It calls registries, and the blob and image services of
//! the control nodes. It starts no sandbox.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod cluster_client;
pub mod images;
