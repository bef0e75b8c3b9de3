//! An established connection, which closes itself when its peer is no longer acceptable.

use std::fmt;
use std::future::pending;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use rustls::pki_types::UnixTime;
use rustls::{CommonState, RootCertStore};
use sandkeeper_pki::CertificateInfo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;

use super::config::Chain;
use super::credentials::Credentials;
use super::verify::{Side, verify_chain};
use crate::coalescing::CoalescingSocket;

/// The other end of a connection. tonic puts it into the extensions of every request.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// Its address.
    pub remote: Option<SocketAddr>,
    /// Whether the connection uses TLS.
    pub tls: bool,
    /// Its certificate, which was verified in the handshake.
    pub certificate: Option<Arc<CertificateInfo>>,
}

impl ConnectionInfo {
    pub(super) fn from_tls(remote: Option<SocketAddr>, session: &CommonState) -> io::Result<Self> {
        let leaf = session.peer_certificates().and_then(<[_]>::first);
        let certificate =
            leaf.map(|leaf| CertificateInfo::parse(leaf)).transpose().map_err(io::Error::other)?;
        Ok(Self { remote, tls: true, certificate: certificate.map(Arc::new) })
    }
}

/// A condition that a connection must meet when it is made and for as long as it is open.
#[derive(Clone)]
pub struct Policy {
    admits: Arc<dyn Fn(&ConnectionInfo) -> bool + Send + Sync>,
    changed: watch::Receiver<()>,
}

impl Policy {
    /// `admits` is asked for each new connection, and for each open one whenever `changed` is signalled.
    pub fn new(
        admits: impl Fn(&ConnectionInfo) -> bool + Send + Sync + 'static,
        changed: watch::Receiver<()>,
    ) -> Self {
        Self { admits: Arc::new(admits), changed }
    }

    pub(super) fn admits(policy: Option<&Self>, info: &ConnectionInfo) -> bool {
        policy.is_none_or(|policy| (policy.admits)(info))
    }

    async fn violated(mut self, info: ConnectionInfo) {
        while (self.admits)(&info) {
            if self.changed.changed().await.is_err() {
                pending::<()>().await;
            }
        }
    }
}

impl fmt::Debug for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Policy").finish_non_exhaustive()
    }
}

/// A peer's chain, and what it was verified against.
pub(super) struct Trust {
    credentials: Credentials,
    roots: Arc<RootCertStore>,
    side: Side,
    chain: Chain,
    /// The time of the handshake. A connection outlives the certificate that it was made with.
    time: UnixTime,
}

impl Trust {
    /// Returns `None` if the peer presented no certificate.
    pub(super) fn new(
        credentials: &Credentials,
        roots: Arc<RootCertStore>,
        side: Side,
        session: &CommonState,
    ) -> Option<Self> {
        let chain = session.peer_certificates().filter(|chain| !chain.is_empty())?.to_vec();
        Some(Self { credentials: credentials.clone(), roots, side, chain, time: UnixTime::now() })
    }

    async fn lost(mut self) {
        let mut loaded = self.credentials.subscribe();
        loop {
            let changed = loaded.wait_for(|loaded| !Arc::ptr_eq(&loaded.roots, &self.roots)).await;
            let Ok(roots) = changed.map(|loaded| Arc::clone(&loaded.roots)) else { return };
            if verify_chain(&roots, self.side, (&self.chain[0], &self.chain[1..]), self.time).is_err() {
                return;
            }
            self.roots = roots;
        }
    }
}

pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(super) fn socket(stream: TcpStream, coalesce: bool) -> Box<dyn Io> {
    if coalesce { Box::new(CoalescingSocket::new(stream)) } else { Box::new(stream) }
}

/// A connection with or without TLS.
pub struct Connection {
    io: Box<dyn Io>,
    info: ConnectionInfo,
    /// Ends when the connection must close. It is a task because polling a task's handle takes no lock.
    monitor: Option<AbortOnDropHandle<()>>,
    closed: bool,
}

impl Connection {
    pub(super) fn new(
        io: Box<dyn Io>,
        info: ConnectionInfo,
        trust: Option<Trust>,
        policy: Option<Policy>,
    ) -> Self {
        let distrusted = trust.map(|trust| trust.lost().boxed());
        let violated = policy.map(|policy| policy.violated(info.clone()).boxed());
        let reasons: Vec<_> = distrusted.into_iter().chain(violated).collect();
        let monitor = (!reasons.is_empty())
            .then(|| AbortOnDropHandle::new(tokio::spawn(futures::future::select_all(reasons).map(drop))));
        Self { io, info, monitor, closed: false }
    }

    /// A connection without TLS over any stream.
    pub fn plain(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, remote: SocketAddr) -> Self {
        Self::new(
            Box::new(io),
            ConnectionInfo { remote: Some(remote), ..ConnectionInfo::default() },
            None,
            None,
        )
    }

    /// The other end.
    pub fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    fn ensure_open(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut Box<dyn Io>>> {
        self.closed = self.closed || self.monitor.as_mut().is_some_and(|task| task.poll_unpin(cx).is_ready());
        if self.closed {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the peer is no longer trusted"));
        }
        Ok(Pin::new(&mut self.io))
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connection").field(&self.info).finish()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.ensure_open(cx)?.poll_read(cx, into)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.ensure_open(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.ensure_open(cx)?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.ensure_open(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.ensure_open(cx)?.poll_shutdown(cx)
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}
