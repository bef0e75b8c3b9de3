//! Building a [`Client`].

use std::time::Duration;

use sandkeeper_transport::address::Address;
use sandkeeper_transport::{Keepalive, endpoint};

use crate::client::{Client, Selection, Server};
use crate::connections::Connections;
use crate::error::ConfigError;

/// The default time limit for a call, including retries. It covers an election (under a second) and a restart.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// Detects a hung or vanished server within four seconds, even during a call that waits for a long time.
const KEEPALIVE: Keepalive = Keepalive { interval: Duration::from_secs(2), timeout: Duration::from_secs(2) };

/// The connection's flow-control window in bytes: the HTTP/2 maximum. Each call has its own window. With a smaller
/// shared one, a few unread watches would block every other call.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

impl Client {
    /// Returns a builder for a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }
}

/// Builds a [`Client`]. See [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    servers: Vec<String>,
    deadline: Duration,
    selection: Selection,
    unreachable_after: Option<Duration>,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            deadline: DEFAULT_DEADLINE,
            selection: Selection::default(),
            unreachable_after: None,
        }
    }
}

impl ClientBuilder {
    /// Sets the control nodes' API addresses (`host:port`). Any subset of the cluster works.
    pub fn servers<S: Into<String>>(mut self, servers: impl IntoIterator<Item = S>) -> Self {
        self.servers = servers.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the time limit for a call, including retries. The default is [`DEFAULT_DEADLINE`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets which server a call tries first. The default is [`Selection::Sticky`].
    pub fn selection(mut self, selection: Selection) -> Self {
        self.selection = selection;
        self
    }

    /// Fails a call before its deadline if no server has accepted a connection for this long. This suits interactive
    /// use, but not a service that must outlast a cluster restart. By default a call keeps trying until its deadline.
    pub fn unreachable_after(mut self, limit: Duration) -> Self {
        self.unreachable_after = Some(limit);
        self
    }

    /// Builds the client. It connects on the first call.
    ///
    /// # Errors
    /// If no server is set, or an address is not `host:port`.
    ///
    /// # Panics
    /// Outside a tokio runtime, whose tasks drive the connections.
    pub fn build(self) -> Result<Client, ConfigError> {
        if self.servers.is_empty() {
            return Err(ConfigError::NoServers);
        }
        let servers = self.servers.into_iter().map(server).collect::<Result<Vec<_>, _>>()?;
        Ok(Client::new(servers, self.deadline, self.selection, self.unreachable_after))
    }
}

/// A server and its lazy connection.
fn server(address: String) -> Result<Server, ConfigError> {
    let bad = |reason: &str| ConfigError::BadAddress { address: address.clone(), reason: reason.to_owned() };
    address.parse::<Address>().map_err(|error| bad(&error.to_string()))?;
    let endpoint = endpoint(&address, KEEPALIVE)
        .map_err(|error| bad(&error.to_string()))?
        .initial_connection_window_size(CONNECTION_WINDOW);
    Ok(Server { connections: Connections::new(endpoint), address })
}
