//! The built-in templates and the judge's languages, which gateways and the command line share.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-gateway`.

#![allow(missing_docs, reason = "only sibling crates use what is not re-exported")]

pub mod builtin;
pub mod languages;
