//! Egress rules, and the transparent proxy that enforces those with names
//! (`docs/develop/decisions/065-egress-by-name.md`).
//!
//! [`Rule`] and [`HeaderRule`] are the only parsers of rules, for control nodes, gateways and agents alike. The agent's
//! packet filter redirects a sandbox's TCP connections and DNS queries to the [`Proxy`].

mod connection;
mod dial;
mod dns;
mod handshake;
mod header;
mod http;
mod log;
mod name;
mod nflog;
mod policy;
mod proxy;
mod rule;
mod rule_set;
mod sandbox;
mod sniff;
mod stream;
mod tls;
mod upstream;

pub use dial::PRIVATE_NETWORKS;
pub use handshake::can_hold_handshakes;
pub use header::{HeaderRule, check_secret_name, check_secret_value};
pub use log::Log;
pub use name::Name;
pub use nflog::SYN_LOG_GROUP;
pub use policy::{NetworkRules, Policy};
pub use proxy::{Config, DNS_PORT, Proxy, TCP_PORT};
pub use rule::{NameRule, Rule};
pub use rule_set::RuleSet;
pub use upstream::UpstreamProxy;
