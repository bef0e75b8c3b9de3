//! Reads the problems that `sandkeeper judge` runs.
//!
//! Internal to Sandkeeper: any release may change it.
//!
//! A [`package`] becomes a [`problem`], with an [`expectation`] for each solution, and perhaps its own [`grading`].
//! [`layout`] finds the tests in a plain directory.

#![allow(missing_docs, clippy::missing_panics_doc, reason = "only the command line uses this crate")]

pub mod expectation;
pub mod grading;
pub mod layout;
pub mod package;
pub mod problem;
pub mod source;
pub mod text;
pub mod tree;
