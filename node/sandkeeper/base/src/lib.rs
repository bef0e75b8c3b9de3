//! How every command of `sandkeeper` reads its input, reaches the cluster, and reports results and errors.
//!
//! Internal to Sandkeeper: any release may change it.
//!
//! [`parse`], [`text_file`] and [`document`] read what users write. [`context`] turns the global options into a client.
//! [`output`] does all printing, and [`error`] chooses the exit code.

#![allow(missing_docs, clippy::missing_panics_doc, reason = "only the command line uses this crate")]

pub mod agents;
pub mod blocking;
pub mod context;
pub mod contexts;
pub mod credentials;
pub mod document;
pub mod durations;
pub mod error;
pub mod human;
pub mod interrupt;
pub mod json;
pub mod os;
pub mod output;
pub mod parse;
mod parse_error;
pub mod redact;
mod renewal;
pub mod roles;
pub mod signal;
pub mod suggest;
pub mod text_file;
pub mod token_file;
