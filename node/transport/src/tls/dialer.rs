//! Outgoing connections, with or without TLS.

use std::error::Error as StdError;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use sandkeeper_pki::{CertificateInfo, Error};
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::{ServiceExt as _, service_fn};

use super::config::{self, certified_key, parse_chain, root_store};
use super::connection::{Connection, ConnectionInfo, Policy, Trust, socket};
use super::credentials::Credentials;
use super::failure::{HandshakeTimeout, TlsFailure};
use super::verify::{Servers, Side};
use crate::dial::{self, SourcePort};

type BoxError = Box<dyn StdError + Send + Sync>;

#[derive(Clone, Debug, Default)]
enum Mode {
    #[default]
    Plain,
    Member(Credentials),
    Fixed(Arc<ClientConfig>),
}

/// Builds a dialer from files that may have changed. It may block.
#[derive(Clone)]
struct Reload(Arc<dyn Fn() -> Option<Dialer> + Send + Sync>);

impl std::fmt::Debug for Reload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reload")
    }
}

/// How to connect to control nodes. The default is plain text.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    mode: Mode,
    plain_fallback: bool,
    policy: Option<Policy>,
    reload: Option<Reload>,
}

impl Dialer {
    /// Mutual TLS for a control node or an agent. The server must be a control node of the same cluster, and its host
    /// name does not matter. Each connection uses the current credentials.
    pub fn member(credentials: Credentials) -> Self {
        Self { mode: Mode::Member(credentials), ..Self::default() }
    }

    /// TLS for a client, optionally with a certificate and its key. All are PEM texts.
    ///
    /// With `ca`, the server must be a control node of the cluster that the certificate or the CA names. If neither names
    /// one, or the server is a proxy, it must have the host name that was dialed. Without it, the system's
    /// roots are read, which blocks, and the host name must match.
    pub fn client(ca: Option<&str>, certificate_and_key: Option<(&str, &str)>) -> Result<Self, Error> {
        let mut key = None;
        let mut cluster = None;
        if let Some((certificate, private_key)) = certificate_and_key {
            cluster = CertificateInfo::from_pem(certificate)?.cluster;
            key = Some(certified_key(parse_chain(certificate)?, private_key)?);
        }
        let servers = match ca {
            Some(ca) => {
                let roots = parse_chain(ca)?;
                let named = || roots.iter().find_map(|root| CertificateInfo::parse(root).ok()?.cluster);
                Servers::NodesOrHost { cluster: cluster.or_else(named), roots: root_store(&roots)? }
            }
            None => Servers::Host { roots: system_roots() },
        };
        Self::fixed(config::client(Arc::new(servers), key))
    }

    /// TLS for joining. The server must be a control node below the CA with this fingerprint.
    pub fn pinned(fingerprint: &str) -> Result<Self, Error> {
        if fingerprint.len() != 64 || !fingerprint.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::invalid("a CA fingerprint must have 64 hexadecimal digits"));
        }
        let servers = Servers::Pinned { fingerprint: fingerprint.to_ascii_lowercase() };
        Self::fixed(config::client(Arc::new(servers), None))
    }

    fn fixed(config: Result<Arc<ClientConfig>, rustls::Error>) -> Result<Self, Error> {
        let config = config.map_err(|error| Error::Invalid(format!("cannot set up TLS: {error}")))?;
        Ok(Self { mode: Mode::Fixed(config), ..Self::default() })
    }

    /// Connects again in plain text if the server does not speak TLS, unless the policy forbids plain text. Anybody on
    /// the network path can cause that, so this is only for a cluster that is still open.
    pub fn with_plain_fallback(self) -> Self {
        Self { plain_fallback: true, ..self }
    }

    /// Makes each connection of a channel with the dialer that `reload` returns, or with this one if it returns none.
    /// `reload` may block.
    pub fn reloading(self, reload: impl Fn() -> Option<Self> + Send + Sync + 'static) -> Self {
        Self { reload: Some(Reload(Arc::new(reload))), ..self }
    }

    /// Makes and keeps only TLS or fallback connections that `policy` admits.
    pub fn with_policy(self, policy: Policy) -> Self {
        Self { policy: Some(policy), ..self }
    }

    /// Whether this dialer tries TLS.
    pub fn uses_tls(&self) -> bool {
        !matches!(self.mode, Mode::Plain)
    }

    /// Whether this dialer presents a client certificate.
    pub fn has_certificate(&self) -> bool {
        match &self.mode {
            Mode::Plain => false,
            Mode::Member(_) => true,
            Mode::Fixed(config) => config.client_auth_cert_resolver.has_certs(),
        }
    }

    /// Like [`crate::connect_lazy`]. `connect_timeout` bounds the TCP connection and the handshake, each.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn connect_lazy(&self, endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
        self.connect_lazy_from(endpoint, connect_timeout, SourcePort::default())
    }

    /// Like [`Self::connect_lazy`], and records each connection in `port`.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn connect_lazy_from(
        &self,
        endpoint: &Endpoint,
        connect_timeout: Duration,
        port: SourcePort,
    ) -> Channel {
        match self.mode {
            Mode::Plain => dial::connect_lazy_from(endpoint, connect_timeout, port),
            _ => self.channel(endpoint, connect_timeout, true, port),
        }
    }

    /// Like [`crate::connect_lazy_direct`].
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn connect_lazy_direct(&self, endpoint: Endpoint, connect_timeout: Duration) -> Channel {
        match self.mode {
            Mode::Plain => dial::connect_lazy_direct(endpoint, connect_timeout),
            _ => self.channel(&endpoint, connect_timeout, false, SourcePort::default()),
        }
    }

    /// Makes one connection to `address` (`host:port`), and returns the peer's details.
    pub async fn probe(&self, address: &str, limit: Duration) -> Result<ConnectionInfo, BoxError> {
        let uri = format!("http://{address}").parse()?;
        Ok(self.connect(uri, limit, false, &SourcePort::default()).await?.info().clone())
    }

    fn channel(&self, endpoint: &Endpoint, limit: Duration, coalesce: bool, port: SourcePort) -> Channel {
        let dialer = self.clone();
        endpoint.connect_with_connector_lazy(service_fn(move |uri| {
            let dialer = dialer.clone();
            let port = port.clone();
            async move {
                let reloaded = match dialer.reload.clone() {
                    Some(Reload(reload)) => {
                        tokio::task::spawn_blocking(move || reload()).await.ok().flatten()
                    }
                    None => None,
                };
                reloaded.unwrap_or(dialer).connect(uri, limit, coalesce, &port).await.map(TokioIo::new)
            }
        }))
    }

    async fn connect(
        &self,
        uri: Uri,
        limit: Duration,
        coalesce: bool,
        port: &SourcePort,
    ) -> Result<Connection, BoxError> {
        let handshake = self.handshake(&uri, tcp(&uri, limit, port).await?, coalesce);
        let error = match timeout(limit, handshake).await.map_err(|_| HandshakeTimeout)? {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        let failure = TlsFailure::of_handshake(&error);
        // A server of release 0.1.0 may close the connection without a response.
        let closed = matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset);
        if self.plain_fallback
            && (closed || failure == Some(TlsFailure::NoTls))
            && Policy::admits(self.policy.as_ref(), &ConnectionInfo::default())
        {
            return Ok(self.plain(tcp(&uri, limit, port).await?, coalesce));
        }
        Err(match failure {
            Some(failure) => failure.into(),
            None if closed => {
                "the server closed the connection in the TLS handshake; it may not use TLS".into()
            }
            None => error.into(),
        })
    }

    fn plain(&self, stream: TcpStream, coalesce: bool) -> Connection {
        let info = ConnectionInfo { remote: stream.peer_addr().ok(), ..ConnectionInfo::default() };
        Connection::new(socket(stream, coalesce), info, None, self.policy.clone())
    }

    async fn handshake(&self, uri: &Uri, stream: TcpStream, coalesce: bool) -> io::Result<Connection> {
        let (config, trusted) = match &self.mode {
            Mode::Plain => return Ok(self.plain(stream, coalesce)),
            Mode::Fixed(config) => (Arc::clone(config), None),
            Mode::Member(credentials) => {
                let loaded = credentials.for_handshake();
                let roots = Arc::clone(&loaded.roots);
                let servers =
                    Servers::Nodes { roots: Arc::clone(&roots), cluster: loaded.identity.cluster.clone() };
                let config = config::client(Arc::new(servers), Some(Arc::clone(&loaded.key)));
                (config.map_err(io::Error::other)?, Some((credentials, roots)))
            }
        };
        let remote = stream.peer_addr()?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).unwrap_or_else(|_| remote.ip().into());
        let mut tls = TlsConnector::from(config).connect(name, socket(stream, coalesce)).await?;
        let (_, session) = tls.get_ref();
        let info = ConnectionInfo::from_tls(Some(remote), session)?;
        let trust =
            trusted.and_then(|(credentials, roots)| Trust::new(credentials, roots, Side::Server, session));
        if !Policy::admits(self.policy.as_ref(), &info) {
            let denied = rustls::Error::from(rustls::CertificateError::ApplicationVerificationFailure);
            return Err(io::Error::other(denied));
        }
        // In TLS 1.3 the server judges the client's certificate after the client's handshake has ended. A control node
        // then sends either an alert or its HTTP/2 settings. Other servers may wait for the client to speak first.
        if info.certificate.as_ref().is_some_and(|certificate| certificate.identity.is_some()) {
            tls.fill_buf().await?;
        }
        Ok(Connection::new(Box::new(tls), info, trust, self.policy.clone()))
    }
}

async fn tcp(uri: &Uri, limit: Duration, port: &SourcePort) -> Result<TcpStream, BoxError> {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(limit));
    let socket = connector.oneshot(uri.clone()).await?.into_inner();
    port.record(&socket);
    Ok(socket)
}

/// The certificate authorities that the host trusts. Blocks while it reads them.
pub fn system_roots() -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
}
