//! A Model Context Protocol server that offers sandboxes as tools.
//!
//! Architecture invariant: every tool refers to a sandbox by its name in one namespace, never by its id. A model therefore
//! cannot leave that namespace, whatever the credentials allow.

mod arguments;
mod cell;
mod code;
mod commands;
mod egress;
mod error;
mod files;
mod outline;
mod output;
mod sandboxes;
mod scope;
mod server;
mod stdio;

pub use sandkeeper_egress_rules::HeaderRule;
pub use scope::{Config, DEFAULT_TTL};
pub use server::{ServeError, serve_stdio};
