//! Egress rules (`docs/develop/decisions/065-egress-by-name.md`). `sandkeeper-egress` has the proxy that enforces them.
//!
//! [`Rule`] and [`HeaderRule`] are the only parsers of rules, for control nodes, gateways and agents alike.

mod header;
mod name;
mod rule;
mod rule_set;

pub use header::{HeaderRule, check_secret_name, check_secret_value};
pub use name::Name;
pub use rule::{NameRule, Rule, WEB_PORTS};
pub use rule_set::RuleSet;
