//! The commands for credentials, certificates and quotas.

pub mod quota;
pub mod roles;
pub mod ssh_key;
mod ssh_signature;
pub mod tls;
pub mod token;
pub mod whoami;
