//! The TLS of both sides of a decrypted connection.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ServerConfig};
use sandkeeper_transport::tls::{PROVIDER, system_roots};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::{TlsStream, client, server};

/// A record of application data that no key decrypts.
const CORRUPT_RECORD: &[u8] = b"\x17\x03\x03\x00\x20................................";

/// Verifies servers with the host's authorities. Blocks while it reads them.
pub(crate) fn client_config() -> Result<ClientConfig, rustls::Error> {
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_safe_default_protocol_versions()?;
    let mut config = builder.with_root_certificates(system_roots()).with_no_client_auth();
    // Sandboxes must not share sessions.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Presents a certificate. `None`: it or its key is not valid PEM.
pub(crate) fn server_config(certificate: &str, key: &str) -> Option<ServerConfig> {
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok()?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()
        .ok()?;
    builder.with_no_client_auth().with_single_cert(vec![certificate], key).ok()
}

/// The error that ended a peer's TLS. It stays empty after a `close_notify`.
type Ending = Arc<OnceLock<io::Error>>;

/// Links the two sides of a decrypted connection, so that each peer sees TLS end as the other has ended it.
///
/// Many servers close without `close_notify`. Some clients accept that, and others report truncation, so the proxy must
/// neither add the alert nor turn its absence into a reset.
#[derive(Default)]
pub(crate) struct Endings {
    sandbox: Ending,
    server: Ending,
}

impl Endings {
    pub(crate) fn of_sandbox<S>(&self, stream: server::TlsStream<S>) -> Side<S> {
        Side::new(stream.into(), &self.sandbox, &self.server)
    }

    pub(crate) fn of_server<S>(&self, stream: client::TlsStream<S>) -> Side<S> {
        Side::new(stream.into(), &self.server, &self.sandbox)
    }

    /// The server's fatal alert, or the fault in its records.
    pub(crate) fn server_error(&self) -> Option<&io::Error> {
        self.server.get().filter(|error| error.kind() == io::ErrorKind::InvalidData)
    }
}

/// One side of a decrypted connection. Any end of TLS reads as an ordinary end, and the other side's shutdown repeats it.
pub(crate) struct Side<S> {
    stream: TlsStream<S>,
    own: Ending,
    other: Ending,
    /// What has not been sent of [`CORRUPT_RECORD`].
    corruption: &'static [u8],
}

impl<S> Side<S> {
    fn new(stream: TlsStream<S>, own: &Ending, other: &Ending) -> Self {
        Self { stream, own: Arc::clone(own), other: Arc::clone(other), corruption: CORRUPT_RECORD }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Side<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.own.get().is_none() {
            // One record a read, so that the relay merges none. curl loses a response that shares a record with the
            // reset of its stream.
            let read = ready!(Pin::new(&mut self.stream).poll_fill_buf(cx)).map(|record| {
                let count = record.len().min(to.remaining());
                to.put_slice(&record[..count]);
                count
            });
            match read {
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) =>
                {
                    self.own.get_or_init(|| error);
                }
                Ok(0) => {}
                other => Pin::new(&mut self.stream).consume(other?),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Side<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, other, corruption, .. } = self.get_mut();
        let Some(error) = other.get() else { return Pin::new(stream).poll_shutdown(cx) };
        ready!(Pin::new(&mut *stream).poll_flush(cx))?;
        let mut socket = Pin::new(stream.get_mut().0);
        // Some programs take a reset for an ordinary end, but none accepts a corrupt record.
        while error.kind() == io::ErrorKind::InvalidData && !corruption.is_empty() {
            *corruption = &corruption[ready!(socket.as_mut().poll_write(cx, corruption))?..];
        }
        socket.poll_shutdown(cx)
    }
}
