//! Incoming connections. A port serves TLS and plain text alike, and tells them apart by the first byte.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use tokio::net::TcpStream;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;

use super::connection::{Connection, ConnectionInfo, Policy, Trust, socket};
use super::credentials::Credentials;
use super::verify::{Clients, Side};
use super::{config, refusal};

/// How long a client may take from connecting to the end of its handshake, or to its first byte of plain text.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most handshakes in progress on one port.
const MAX_HANDSHAKES: usize = 1_024;
/// At that limit, a handshake of this age is dropped for a new connection. Younger ones are not, so that a burst of
/// clients makes progress.
const EVICTION_AGE: Duration = Duration::from_secs(1);

/// The first byte of a TLS connection. That of HTTP/2 is `P`.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

type Observer = Arc<dyn Fn(Option<SocketAddr>, &str) + Send + Sync>;

/// Turns accepted sockets into [`Connection`]s for a gRPC server.
#[derive(Clone)]
pub struct Acceptor {
    credentials: Option<Credentials>,
    policy: Option<Policy>,
    on_failure: Option<Observer>,
    coalesce: bool,
    max_handshakes: usize,
}

impl Acceptor {
    /// Accepts plain text, and with `credentials` also TLS. A client certificate is optional, but one that is presented
    /// must be trusted and must not name another cluster. Writes are coalesced.
    pub fn new(credentials: Option<Credentials>) -> Self {
        Self { credentials, policy: None, on_failure: None, coalesce: true, max_handshakes: MAX_HANDSHAKES }
    }

    /// Accepts only connections that `policy` admits. This is how to require TLS or a client certificate.
    pub fn with_policy(self, policy: Policy) -> Self {
        Self { policy: Some(policy), ..self }
    }

    /// Calls `observer` with the address and the reason of each connection that is refused or times out.
    pub fn on_failure(self, observer: impl Fn(Option<SocketAddr>, &str) + Send + Sync + 'static) -> Self {
        Self { on_failure: Some(Arc::new(observer)), ..self }
    }

    /// Writes each message straight to the socket.
    pub fn direct(self) -> Self {
        Self { coalesce: false, ..self }
    }

    #[cfg(test)]
    pub(super) fn with_max_handshakes(self, max_handshakes: usize) -> Self {
        Self { max_handshakes, ..self }
    }

    /// The connections of `incoming` that complete their handshake. Handshakes run concurrently, each in its own task.
    pub fn accept(
        self,
        incoming: impl Stream<Item = io::Result<TcpStream>> + Send + 'static,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        let handshakes =
            Handshakes { acceptor: Arc::new(self), tasks: JoinSet::new(), started: VecDeque::new() };
        stream::unfold((handshakes, incoming.boxed()), |(mut handshakes, mut incoming)| async {
            let next = handshakes.next(&mut incoming).await?;
            Some((next, (handshakes, incoming)))
        })
    }

    fn report(&self, remote: Option<SocketAddr>, reason: &str) {
        if let Some(observer) = &self.on_failure {
            observer(remote, reason);
        }
    }

    /// Reports a refusal and tells the client why. Returns `None` then, and if the client disconnects silently.
    async fn handshake(&self, stream: TcpStream, reported: &mut bool) -> Option<Connection> {
        let remote = stream.peer_addr().ok();
        let mut refuse = |reason: &str| {
            *reported = true;
            self.report(remote, reason);
        };
        let mut first = [0];
        if stream.peek(&mut first).await.ok()? == 0 {
            return None;
        }
        let policy = self.policy.clone();
        if first != [TLS_HANDSHAKE_RECORD] {
            let info = ConnectionInfo { remote, ..ConnectionInfo::default() };
            if Policy::admits(policy.as_ref(), &info) {
                return Some(Connection::new(socket(stream, self.coalesce), info, None, policy));
            }
            refuse("the client does not use TLS");
            refusal::require_tls(stream).await;
            return None;
        }
        let Some(credentials) = &self.credentials else {
            refuse("the client uses TLS, but this server has no certificate");
            refusal::decline_tls(stream).await;
            return None;
        };
        // The configuration is built for each connection, because the credentials reload and the policy sees the
        // address.
        let loaded = credentials.for_handshake();
        let admits = move |certificate| {
            Policy::admits(policy.as_ref(), &ConnectionInfo { remote, tls: true, certificate })
        };
        let clients = Clients {
            roots: Arc::clone(&loaded.roots),
            cluster: loaded.identity.cluster.clone(),
            certificate_required: !admits(None),
            admits: move |certificate| admits(Some(Arc::new(certificate))),
        };
        let config = config::server(Arc::new(clients), Arc::clone(&loaded.key)).ok()?;
        match TlsAcceptor::from(config).accept(socket(stream, self.coalesce)).into_fallible().await {
            Ok(tls) => {
                let (_, session) = tls.get_ref();
                let info = ConnectionInfo::from_tls(remote, session).ok()?;
                let trust = Trust::new(credentials, Arc::clone(&loaded.roots), Side::Client, session);
                Some(Connection::new(Box::new(tls), info, trust, self.policy.clone()))
            }
            Err((error, io)) => {
                refuse(&error.to_string());
                refusal::close(io).await;
                None
            }
        }
    }
}

/// The handshakes in progress on one port.
struct Handshakes {
    acceptor: Arc<Acceptor>,
    tasks: JoinSet<Option<Connection>>,
    /// The handshakes in `tasks`, oldest first.
    started: VecDeque<Started>,
}

struct Started {
    at: Instant,
    remote: Option<SocketAddr>,
    task: AbortHandle,
}

impl Handshakes {
    async fn next(
        &mut self,
        incoming: &mut (impl Stream<Item = io::Result<TcpStream>> + Unpin),
    ) -> Option<io::Result<Connection>> {
        loop {
            let full = self.started.len() >= self.acceptor.max_handshakes;
            let evictable = self.started.front().filter(|_| full).map(|oldest| oldest.at + EVICTION_AGE);
            let accept = async {
                if let Some(time) = evictable {
                    sleep_until(time).await;
                }
                incoming.next().await
            };
            tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next_with_id() => {
                    let (id, connection) = ended.unwrap_or_else(|aborted| (aborted.id(), None));
                    self.started.retain(|started| started.task.id() != id);
                    if let Some(connection) = connection {
                        return Some(Ok(connection));
                    }
                }
                accepted = accept => match accepted? {
                    Ok(stream) => self.start(stream, full),
                    Err(error) => return Some(Err(error)),
                },
            }
        }
    }

    fn start(&mut self, stream: TcpStream, evict: bool) {
        if evict && let Some(oldest) = self.started.pop_front() {
            oldest.task.abort();
            self.acceptor.report(oldest.remote, "too many handshakes are in progress");
        }
        let acceptor = Arc::clone(&self.acceptor);
        let remote = stream.peer_addr().ok();
        let task = self.tasks.spawn(async move {
            let mut reported = false;
            let ended = timeout(HANDSHAKE_TIMEOUT, acceptor.handshake(stream, &mut reported)).await;
            if ended.is_err() && !reported {
                acceptor.report(remote, "the handshake timed out");
            }
            ended.ok().flatten()
        });
        self.started.push_back(Started { at: Instant::now(), remote, task });
    }
}
