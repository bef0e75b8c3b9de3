//! The default name of a control node.

/// The name for a new data directory: the given one, or else the host name.
pub fn new_node_name(given: Option<String>) -> Result<String, String> {
    let name = given.map_or_else(host_name, Ok)?;
    if name.trim().is_empty() {
        return Err("the node name is empty; choose a name that is unique in the cluster".to_owned());
    }
    Ok(name)
}

pub fn host_name() -> Result<String, String> {
    let name = nix::unistd::gethostname().map_err(|error| format!("cannot get the host name: {error}"))?;
    name.into_string().map_err(|name| format!("the host name `{}` is not valid UTF-8", name.display()))
}
