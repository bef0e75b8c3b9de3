//! A control node. [`server::run`] assembles it from the crates in this directory.
//!
//! This crate owns startup, shutdown, the async runtimes and the HTTP port, and re-exports the public items of its parts.
//! The replicated core is `log`, `consensus` and `leader`. `settings`, `metrics`, `wire`, `ingress`, `api` and
//! `maintenance` surround it.

mod api_runtime;
mod assembly;
pub mod http;
mod link;
mod released;
pub mod server;
#[cfg(test)]
mod tests;

pub use api_runtime::{runtime_builder, worker_threads};
pub use released::*;

#[doc(hidden)]
pub mod internal {
    pub use sandkeeper_control_maintenance::backup_contents;
}
