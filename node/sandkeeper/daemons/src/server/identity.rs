//! The name and the addresses under which a control node presents itself.
//!
//! Release 0.1.0 accepted some values that cannot work everywhere. A node that already has data only gets a warning
//! about them, so that an upgrade does not stop it.

use std::net::SocketAddr;
use std::path::Path;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_control::storage::identity::NodeIdentity;
use sandkeeper_transport::address::{Address, AddressError, Host, join_host_port};

use crate::node_name::{host_name, new_node_name};
use crate::settings::Origins;

/// Checks the settings that identify a node, given what its data directory holds.
pub(super) struct Checker<'a> {
    origins: &'a Origins,
    has_identity: bool,
    is_member: bool,
}

impl<'a> Checker<'a> {
    pub(super) fn new(origins: &'a Origins, data_dir: &Path) -> Self {
        let (has_identity, is_member) = match NodeIdentity::load(data_dir) {
            Ok(None) => (false, false),
            Ok(Some(identity)) => (true, identity.cluster_id.is_some()),
            // The node reports this error when it opens the directory.
            Err(_) => (true, true),
        };
        Self { origins, has_identity, is_member }
    }

    /// The node's name. The node itself compares it with a stored one.
    pub(super) fn name(&self, given: Option<String>) -> Result<String, CliError> {
        match given {
            Some(name) if self.has_identity => Ok(name),
            given => new_node_name(given).map_err(|problem| self.origins.error("name", problem)),
        }
    }

    /// The address to advertise: the given one, or else one derived from the listen address.
    pub(super) fn advertised(
        &self,
        key: &str,
        given: Option<String>,
        listen: SocketAddr,
    ) -> Result<String, CliError> {
        let text = match given {
            Some(text) => text.trim().to_owned(),
            // The node replaces port 0 with the port that it binds.
            None if !listen.ip().is_unspecified() => return Ok(listen.to_string()),
            None => {
                let host = host_name().map_err(|problem| self.origins.error(key, problem))?;
                let address = join_host_port(&host, listen.port());
                if host.parse::<Host>().is_ok() {
                    return Ok(address);
                }
                address
            }
        };
        let Err(error) = Address::advertised(&text) else { return Ok(text) };
        let problem =
            format!("cannot advertise `{text}`: {error}; use a HOST:PORT at which others reach this node");
        let kept = match error {
            AddressError::Wildcard | AddressError::InvalidHost => Some(text),
            _ => Address::without_brackets(&text).map(|address| address.to_string()),
        };
        let kept = kept.filter(|_| self.is_member).ok_or_else(|| self.origins.error(key, &problem))?;
        self.origins.warn(key, problem);
        Ok(kept)
    }

    /// The valid addresses of `join`. A member does not need the others.
    pub(super) fn join(&self, given: impl IntoIterator<Item = String>) -> Result<Vec<String>, CliError> {
        let mut join = Vec::new();
        for text in given {
            let problem = |error| format!("invalid peer address `{text}`: {error}; expected HOST:PORT");
            match self.origins.dialable("join", &text) {
                Ok(address) => join.push(address),
                Err(error) if self.is_member => self.origins.warn("join", problem(error)),
                Err(error) => return Err(self.origins.error("join", problem(error))),
            }
        }
        Ok(join)
    }
}
