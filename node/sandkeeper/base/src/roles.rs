//! The names of roles and grants, as the command line spells them.

use sandkeeper_client::v1;

use crate::human;

/// A role, such as `admin` or `join-agent`.
pub fn role(role: v1::Role) -> String {
    word(role.as_str_name(), "ROLE_")
}

/// A list of grants, such as `host-network,process`.
pub fn grants(grants: impl Iterator<Item = v1::Grant>) -> String {
    human::or_none(&grants.map(|grant| word(grant.as_str_name(), "GRANT_")).collect::<Vec<_>>().join(","))
}

fn word(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', "-")
}
