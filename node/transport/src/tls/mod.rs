//! TLS for gRPC connections, and [`HttpsCertificate`] for the gateway.
//!
//! Control nodes and agents hold [`Credentials`], which follow the files of a TLS directory. A [`Dialer`] makes outgoing
//! connections and an [`Acceptor`] takes incoming ones.
//!
//! Sessions are never resumed, so every connection is verified against the current CA bundle. An open connection is
//! verified again when the bundle or its [`Policy`] changes, and is closed if it fails.

mod acceptor;
mod config;
mod connection;
mod credentials;
mod dialer;
mod failure;
mod https;
mod refusal;
mod self_signed;
#[cfg(test)]
mod tests;
mod verify;

pub use acceptor::Acceptor;
pub use config::PROVIDER;
pub use connection::{Connection, ConnectionInfo, Policy};
pub use credentials::Credentials;
pub use dialer::{Dialer, system_roots};
pub use failure::{HandshakeTimeout, TlsFailure};
pub use https::HttpsCertificate;
pub use self_signed::self_signed_servers;
