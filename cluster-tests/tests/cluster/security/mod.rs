//! TLS, tokens, roles, quotas, secrets and limits.

mod command_line;
mod forwarding;
mod grants;
mod namespaces;
mod quotas;
mod rotation;
mod secrets;
mod securing;
mod tls;
mod token_streams;
mod tokens;
