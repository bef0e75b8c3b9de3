//! Runs sandboxes as processes, containers or virtual machines.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns the traits of a [`runtime::Runtime`] and their implementations. It touches shims, images,
//! networks, volumes, containerd and QEMU. It does not decide which sandboxes exist.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod duplex;
pub mod history;
pub mod host;
pub mod pressure;
pub mod readiness;
pub mod runtime;
pub mod supply;
pub mod usage;
