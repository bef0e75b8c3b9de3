//! TLS, tokens, roles, quotas, secrets and limits.

mod forwarding;
mod grants;
mod namespaces;
mod rotation;
mod secrets;
mod tls;
