//! The default name of a control node.

use anyhow::{Result, anyhow, ensure};

/// The name for a new data directory: the given one, or else the host name.
pub fn new_node_name(given: Option<String>) -> Result<String> {
    let name = given.map_or_else(host_name, Ok)?;
    ensure!(!name.trim().is_empty(), "the node name is empty; choose a name that is unique in the cluster");
    Ok(name)
}

pub fn host_name() -> Result<String> {
    let name = nix::unistd::gethostname().map_err(|error| anyhow!("cannot get the host name: {error}"))?;
    name.into_string().map_err(|name| anyhow!("the host name `{}` is not valid UTF-8", name.display()))
}
