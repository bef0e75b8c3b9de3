//! The name servers of sandboxes: the host's own, or a relay to those that only the host can reach.

pub(crate) mod name_servers;
pub(crate) mod relay;
