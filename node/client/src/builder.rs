//! Building a [`Client`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sandkeeper_proto::v1;
use sandkeeper_transport::tls::Dialer;

use crate::client::{Client, Selection};
use crate::error::ConfigError;
use crate::transport::balancer::{Balancer, PROBE_DEADLINE, Surveyor};
use crate::transport::connections::Server;
use crate::transport::metadata::Metadata;
use crate::transport::multiplex::Multiplexer;
use crate::transport::tls::{Identity, Pem, TlsSettings};

/// The default time limit for a call, including retries. It covers an election (under a second) and a restart.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);

impl Client {
    /// Returns a builder for a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a builder with this client's servers, deadline, TLS settings and credentials. Use it for a client of
    /// other addresses. That client has its own connections.
    pub fn to_builder(&self) -> ClientBuilder {
        ClientBuilder {
            servers: self.servers().map(str::to_owned).collect(),
            deadline: self.deadline(),
            selection: self.selection,
            balances: self.balancer.is_some(),
            multiplex_writes: self.multiplexer.is_some(),
            unreachable_after: self.unreachable_after,
            dialer: self.server(0).connections.dialer().clone(),
            tls: None,
            metadata: Ok(self.metadata.clone()),
        }
    }
}

/// Builds a [`Client`]. See [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    servers: Vec<String>,
    deadline: Duration,
    selection: Selection,
    balances: bool,
    multiplex_writes: bool,
    unreachable_after: Option<Duration>,
    dialer: Dialer,
    /// Replaces `dialer`.
    tls: Option<TlsSettings>,
    metadata: Result<Metadata, ConfigError>,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            deadline: DEFAULT_DEADLINE,
            selection: Selection::default(),
            balances: false,
            multiplex_writes: true,
            unreachable_after: None,
            dialer: Dialer::default(),
            tls: None,
            metadata: Ok(Metadata::default()),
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

    /// Sets whether commands, file transfers and connections are spread over the cluster's nodes, and whether other calls
    /// leave a slow node. Tasks then also use the members that are not listed, if their addresses are reachable, and if no token
    /// would go there without TLS. Non-voters get the most, and the leader the fewest. It is off by default.
    pub fn balance(mut self, balances: bool) -> Self {
        self.balances = balances;
        self
    }

    /// Sets whether concurrent writes share a stream, to the leader if it is among the servers. The default is true.
    ///
    /// Each write keeps its own credentials, deadline and request ID. A lone write is a plain call, and so are all writes
    /// to a server that refuses the stream. Local reads follow the writes to their server.
    pub fn multiplex_writes(mut self, multiplex: bool) -> Self {
        self.multiplex_writes = multiplex;
        self
    }

    /// Fails a call before its deadline if no server has accepted a connection for this long. This suits interactive
    /// use, but not a service that must outlast a cluster restart. By default a call keeps trying until its deadline.
    pub fn unreachable_after(mut self, limit: Duration) -> Self {
        self.unreachable_after = Some(limit);
        self
    }

    /// Uses TLS. Unless a CA is set, the client trusts the system's root certificates.
    pub fn tls(mut self) -> Self {
        self.tls.get_or_insert_default();
        self
    }

    /// Uses TLS, and trusts only the CA certificates in this PEM file.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.tls.get_or_insert_default().ca = Some(Pem::File(path.into()));
        self
    }

    /// Uses TLS, and trusts only these CA certificates.
    pub fn ca_pem(mut self, pem: impl Into<String>) -> Self {
        self.tls.get_or_insert_default().ca = Some(Pem::Text(pem.into()));
        self
    }

    /// Uses TLS, and authenticates with the client certificate and the key in these PEM files.
    pub fn certificate_files(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.tls.get_or_insert_default().identity =
            Some(Identity { certificate: Pem::File(certificate.into()), key: Pem::File(key.into()) });
        self
    }

    /// Uses TLS, and authenticates with this client certificate and key.
    pub fn certificate_pem(mut self, certificate: impl Into<String>, key: impl Into<String>) -> Self {
        self.tls.get_or_insert_default().identity =
            Some(Identity { certificate: Pem::Text(certificate.into()), key: Pem::Text(key.into()) });
        self
    }

    /// Connects through this dialer, in place of the TLS settings so far.
    pub fn dialer(self, dialer: Dialer) -> Self {
        Self { dialer, tls: None, ..self }
    }

    /// Sends this bearer token with every call. It takes precedence over a client certificate. Without TLS, anybody on
    /// the network path can read it.
    pub fn token(mut self, token: impl AsRef<str>) -> Self {
        self.metadata = self.metadata.unwrap_or_default().with_token(token.as_ref());
        self
    }

    /// Builds the client. This reads the TLS files, once. The client connects on the first call.
    ///
    /// # Errors
    /// If no server is set, an address is not `host:port`, or the token or a TLS setting is invalid.
    ///
    /// # Panics
    /// Outside a tokio runtime, whose tasks drive the connections.
    pub fn build(self) -> Result<Client, ConfigError> {
        if self.servers.is_empty() {
            return Err(ConfigError::NoServers);
        }
        let dialer = self.tls.as_ref().map_or(Ok(self.dialer), TlsSettings::dialer)?;
        let servers = self.servers.into_iter().map(|address| Server::new(address, &dialer));
        let servers = servers.collect::<Result<Vec<_>, _>>()?;
        let metadata = self.metadata?;
        // Without TLS, a token goes only to addresses that the user has named.
        let discovery = (dialer.uses_tls() || !metadata.has_token()).then(|| dialer.clone());
        let owner = (metadata.has_token() || dialer.has_certificate()).then(|| metadata.clone());
        let multiplexer = self.multiplex_writes.then(|| Multiplexer::new(servers.clone(), owner));
        let mut client = Client::new(
            servers.clone(),
            self.deadline,
            self.selection,
            self.unreachable_after,
            metadata,
            multiplexer,
        );
        client.balancer = self
            .balances
            .then(|| Arc::new(Balancer::new(servers, client.with_deadline(PROBE_DEADLINE), discovery)));
        Ok(client)
    }
}

impl Client {
    /// Returns a client with the same credentials that calls only `address`, which need not be one of this client's
    /// servers. Its calls fail at once if the connection is refused.
    ///
    /// # Errors
    /// If the address is not `host:port`.
    pub fn on_server(&self, address: &str) -> Result<Self, ConfigError> {
        Ok(self.only(&self.server_at(address)?).failing_fast())
    }
}

impl Surveyor for Client {
    fn status_of(&self, server: &Server) -> BoxFuture<'static, Option<v1::GetStatusResponse>> {
        let client = self.only(server).failing_fast();
        Box::pin(async move { client.status().await.ok() })
    }
}
