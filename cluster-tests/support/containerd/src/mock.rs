//! A scripted HTTP server on loopback, for tests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

/// A request that the server received.
#[derive(Clone, Debug)]
pub struct Seen {
    /// How many requests came before it.
    pub number: usize,
    /// The method and the target, such as `GET /v2/`.
    pub line: String,
    /// Its body.
    pub body: String,
    headers: HashMap<String, String>,
}

impl Seen {
    /// The value of a header with a lower-case name, or the empty string.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

/// A response.
pub struct Reply {
    head: String,
    body: Vec<u8>,
}

impl Reply {
    /// A response without further headers.
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { head: format!("HTTP/1.1 {status} Mock\r\nconnection: close\r\n"), body: body.into() }
    }

    /// Adds a header.
    pub fn with(mut self, name: &str, value: &str) -> Self {
        write!(self.head, "{name}: {value}\r\n").unwrap();
        self
    }
}

/// The server. It stops when it is dropped.
pub struct Mock {
    /// `127.0.0.1:port`.
    pub host: String,
    seen: Arc<Mutex<Vec<Seen>>>,
    _task: AbortOnDropHandle<()>,
}

impl Mock {
    /// Starts a server that replies as `script` says.
    pub async fn start(script: impl Fn(&Seen) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_with(None, script).await
    }

    /// Serves TLS with a new key and a certificate that no client can verify.
    pub async fn start_tls(script: impl Fn(&Seen) -> Reply + Send + Sync + 'static) -> Self {
        /// What precedes the seed in an Ed25519 key in PKCS #8.
        const ED25519: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let key = PrivateKeyDer::Pkcs8([ED25519, &rand::random::<[u8; 32]>()].concat().into());
        let key = provider.key_provider.load_private_key(key).unwrap();
        let certified = SingleCertAndKey::from(CertifiedKey::new(vec![b"unsigned".to_vec().into()], key));
        let config =
            ServerConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions();
        let config = config.unwrap().with_no_client_auth().with_cert_resolver(Arc::new(certified));
        Self::start_with(Some(Arc::new(config).into()), script).await
    }

    async fn start_with(
        tls: Option<TlsAcceptor>,
        script: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let seen = Arc::<Mutex<Vec<Seen>>>::default();
        let log = Arc::clone(&seen);
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                // Clients may hang up, or use the wrong protocol.
                let _ = match &tls {
                    Some(tls) => async { serve(tls.accept(socket).await?, &log, &script).await }.await,
                    None => serve(socket, &log, &script).await,
                };
            }
        });
        Self { host, seen, _task: AbortOnDropHandle::new(task) }
    }

    /// The requests so far.
    pub fn seen(&self) -> Vec<Seen> {
        self.seen.lock().clone()
    }
}

/// Serves one request. The body of the response has no announced length.
async fn serve(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    log: &Mutex<Vec<Seen>>,
    script: &impl Fn(&Seen) -> Reply,
) -> io::Result<()> {
    let mut lines = BufReader::new(socket).lines();
    let line = lines.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?.replace(" HTTP/1.1", "");
    let mut headers = HashMap::new();
    while let Some((name, value)) = lines.next_line().await?.unwrap_or_default().split_once(": ") {
        headers.insert(name.to_owned(), value.to_owned());
    }
    let mut socket = lines.into_inner();
    let mut body = String::new();
    let length = headers.get("content-length").map_or(0, |length| length.parse().unwrap());
    (&mut socket).take(length).read_to_string(&mut body).await?;
    let seen = Seen { number: log.lock().len(), line, body, headers };
    log.lock().push(seen.clone());
    let Reply { head, body } = script(&seen);
    socket.write_all(&[head.as_bytes(), b"\r\n", &body].concat()).await?;
    socket.shutdown().await
}
