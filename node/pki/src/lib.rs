//! Identities, certificates and certificate authorities.
//!
//! Everything here is synchronous, and certificates and keys are passed as PEM text. `sandkeeper_transport::tls` verifies
//! certificates and makes connections with them.

mod authority;
mod certificate;
mod error;
pub mod escrow;
pub mod files;
#[cfg(test)]
mod fuzz;
pub mod gateway_token;
mod identity;
mod interception;
mod keys;
#[cfg(test)]
mod tests;

pub use authority::{Authority, DEFAULT_LIFETIME, Issued, Profile};
pub use certificate::{CertificateInfo, certificates_from_pem, fingerprint, split_certificates};
pub use error::Error;
pub use identity::{Identity, Kind};
pub use interception::InterceptionAuthority;
pub use keys::{KeyRequest, generate_secrets_key, parse_secrets_keys, request_key_digest};
