//! The transparent proxy that enforces egress rules with names
//! (`docs/develop/decisions/065-egress-by-name.md`).
//!
//! The agent's packet filter redirects a sandbox's TCP connections and DNS queries to the [`Proxy`]. The types of rules
//! are re-exported from `sandkeeper-egress-rules`.

mod connection;
mod dial;
mod dns;
mod handshake;
mod http;
mod log;
mod nflog;
mod policy;
mod proxy;
mod sandbox;
mod sniff;
mod stream;
mod tls;
mod upstream;

pub use dial::PRIVATE_NETWORKS;
pub use handshake::can_hold_handshakes;
pub use log::Log;
pub use nflog::SYN_LOG_GROUP;
pub use policy::{NetworkRules, Policy};
pub use proxy::{Config, DNS_PORT, Proxy, TCP_PORT};
pub use sandkeeper_egress_rules::{
    HeaderRule, Name, NameRule, Rule, RuleSet, check_secret_name, check_secret_value,
};
pub use upstream::UpstreamProxy;
