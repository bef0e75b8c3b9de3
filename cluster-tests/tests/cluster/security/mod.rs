//! TLS, tokens, roles, quotas, secrets and limits.

mod agent_identity;
mod command_line;
mod file_modes;
mod forwarding;
mod grants;
mod joining;
mod namespaces;
mod quotas;
mod rate_limits;
mod restore;
mod rotation;
mod secrets;
mod securing;
mod ssh_keys;
mod stalled;
mod store_relay;
mod tls;
mod token_streams;
mod tokens;
