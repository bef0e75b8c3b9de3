//! The gateway: HTTP, SSH and DNS for users, gRPC to the control nodes.
//!
//! Architecture invariant: the gateway keeps no state that a request depends on, and uses only the public gRPC API. Any
//! number of gateways can serve one cluster, and a caller may move between them with every request.

mod admission;
mod cache;
mod config;
mod console;
mod dns;
mod e2b;
mod error;
mod gateway;
mod judge;
mod judge0;
mod preview;
mod rate;
mod registry;
mod request;
mod rest;
mod sandbox_fusion;
mod server;
mod ssh;
mod telemetry;
mod template_id;
mod tokens;
mod transfer;
mod wake;

pub use config::{CallbackHost, Config, Judge0Config};
pub use dns::DnsListener;
pub use gateway::Gateway;
pub use preview::{PREVIEW_HOST_LABEL, check_preview_host};
pub use server::Monitor;
pub use ssh::{HostKey, HostKeyError, SshConfig, SshListener};
pub use tokens::signing::SigningKey;

/// The templates that `sandkeeper template install` builds.
pub mod builtin {
    pub use sandkeeper_templates::builtin::{Builtin, STEP_COMMENT, TEMPLATES, find, keep_settings};
}

/// The judge's languages.
pub mod languages {
    pub use sandkeeper_templates::languages::{Language, Languages};
}
