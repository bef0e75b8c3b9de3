//! TLS, tokens, roles, quotas, secrets and limits.

mod grants;
mod namespaces;
mod secrets;
