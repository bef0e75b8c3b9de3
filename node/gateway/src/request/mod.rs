//! Reads an HTTP request: who sends it, which sandbox it addresses, and its parameters and body.

pub(crate) mod auth;
pub(crate) mod extract;
pub(crate) mod host;
