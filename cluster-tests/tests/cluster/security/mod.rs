//! TLS, tokens, roles, quotas, secrets and limits.

mod agent_identity;
mod command_line;
mod forwarding;
mod grants;
mod joining;
mod namespaces;
mod quotas;
mod restore;
mod rotation;
mod secrets;
mod securing;
mod tls;
mod token_streams;
mod tokens;
