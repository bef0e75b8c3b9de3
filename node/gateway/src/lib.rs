//! The gateway: HTTP, SSH and DNS for users, gRPC to the control nodes.
//!
//! Architecture invariant: the gateway keeps no state that a request depends on, and uses only the public gRPC API. Any
//! number of gateways can serve one cluster, and a caller may move between them with every request.

mod admission;
mod audit;
mod auth;
pub mod builtin;
mod cache;
mod config;
mod console;
mod dns;
mod e2b;
mod error;
mod extract;
mod gateway;
mod host;
mod identities;
mod judge;
mod judge0;
pub mod languages;
mod lookups;
mod metrics;
mod monitor;
mod preview;
mod registry;
mod rest;
mod router;
mod sandbox_fusion;
mod server;
mod signers;
mod signing;
mod ssh;
mod template_id;
mod transfer;
mod unbuffered;
mod unread_body;
mod wake;

pub use config::{CallbackHost, Config, Judge0Config};
pub use dns::DnsListener;
pub use gateway::Gateway;
pub use monitor::Monitor;
pub use preview::{PREVIEW_HOST_LABEL, check_preview_host};
pub use signing::SigningKey;
pub use ssh::{HostKey, HostKeyError, SshConfig, SshListener};
