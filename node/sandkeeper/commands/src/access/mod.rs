//! The commands for credentials and certificates.

pub mod contexts;
pub mod issuer;
pub mod key_holders;
pub mod login;
pub mod owner;
pub mod ssh_key;
mod ssh_signature;
pub mod token;
pub mod whoami;
