//! Reads what a build is given: its Dockerfile and its context. Agents and the command line share this.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-builder`.
//!
//! `syntax` parses a Dockerfile, and [`plan`] evaluates it without side effects. [`context`] packs the user's files.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod context;
pub mod digest;
pub mod error;
pub mod files;
pub mod image;
pub mod plan;
pub mod references;
mod syntax;
