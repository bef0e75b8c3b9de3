//! What the proxy keeps for one sandbox: its policy, its limits, and its open connections.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_proto::v1::{self, EgressOutcome, EgressProtocol};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::handshake::HandshakeId;
use crate::log::{Log, Stopped};
use crate::policy::{Destination, Policy, Refusal};
use crate::stream::Stream;
use sandkeeper_egress_rules::Name;

const MAX_CONNECTIONS: usize = 256;
pub(crate) const MAX_QUERIES: usize = 64;
/// The most DNS answers that are remembered.
const MAX_ANSWERS: usize = 1_024;
/// How long an answer opens its address without a new lookup. The address may pass to another owner.
const ANSWER_LIFETIME: Duration = Duration::from_mins(5);

/// Counts a decision.
pub(crate) type Counter = fn(EgressProtocol, EgressOutcome);

#[derive(Debug)]
pub(crate) struct Sandbox {
    state: Mutex<State>,
    pub queries: Arc<Semaphore>,
    /// When the proxy last looked up the names that the rules allow on each port.
    pub searched: tokio::sync::Mutex<HashMap<u16, Instant>>,
    /// The parent of its connections' tokens.
    pub gone: CancellationToken,
    pub log: Log,
    count: Counter,
}

#[derive(Debug, Default)]
struct State {
    policy: Arc<Policy>,
    open: HashMap<u64, OpenConnection>,
    next_id: u64,
    /// The most recent is last.
    answers: VecDeque<Answer>,
}

/// An address that the sandbox was given for a name.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub address: Ipv4Addr,
    pub name: Name,
    pub expiry: Instant,
}

impl Answer {
    fn is_for(&self, address: Ipv4Addr, name: &Name) -> bool {
        self.address == address && self.name == *name
    }
}

#[derive(Debug)]
struct OpenConnection {
    /// `None`: it has not reached a server yet.
    route: Option<Route>,
    handshake: Option<HandshakeId>,
    /// Set from the release of its SYN until the listener has accepted it.
    waiter: Option<oneshot::Sender<Stream>>,
    /// The connection to the chosen address that was opened during the handshake, until it is used.
    early: Option<BufReader<Stream>>,
    /// Ends the connection.
    cancel: CancellationToken,
    /// Cancelled once its [`Slot`] is dropped.
    closed: CancellationToken,
}

/// Where a connection leads, and on which grounds.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub to: Destination,
    /// The proxy has resolved the name itself. Otherwise the sandbox chose the address.
    pub is_by_name: bool,
    /// It carries TLS that the proxy does not decrypt.
    pub passes_tls: bool,
}

impl Route {
    pub(crate) fn check(&self, policy: &Policy) -> Result<(), Refusal> {
        let name = self.to.name.as_ref();
        if self.passes_tls && name.is_some_and(|name| policy.host(name, self.to.port).is_some()) {
            return Err(Refusal::new("a header rule has been added for this server; connect again"));
        }
        if self.is_by_name { policy.check(&self.to) } else { policy.check_address(&self.to) }
    }
}

impl Sandbox {
    pub(crate) fn new(policy: Arc<Policy>, log: Log, count: Counter) -> Self {
        let state = Mutex::new(State { policy, ..State::default() });
        Self {
            state,
            queries: Arc::new(Semaphore::new(MAX_QUERIES)),
            searched: tokio::sync::Mutex::default(),
            gone: CancellationToken::new(),
            log,
            count,
        }
    }

    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.state.lock().policy)
    }

    /// Replaces the policy, and returns when the connections that it forbids are closed.
    pub(crate) async fn set_policy(&self, policy: Arc<Policy>) {
        let mut closing = Vec::new();
        {
            let mut state = self.state.lock();
            for open in state.open.values() {
                if let Some(route) = &open.route
                    && let Err(Refusal { reason }) = route.check(&policy)
                {
                    open.cancel.cancel();
                    closing.push((open.closed.clone(), route.to.clone(), reason));
                }
            }
            state.policy = policy;
        }
        for (closed, to, reason) in closing {
            let stopped = Stopped::Refused(format!("closed: {reason}"));
            self.record(EgressProtocol::Tcp, to.host(), to.port, Err(&stopped));
            closed.cancelled().await;
        }
    }

    /// Logs and counts a decision. `Ok` has a note.
    pub(crate) fn record(
        &self,
        protocol: EgressProtocol,
        host: String,
        port: u16,
        result: Result<&str, &Stopped>,
    ) {
        let (outcome, reason) = match result {
            Ok(note) => (EgressOutcome::Allowed, note),
            Err(stopped) => (stopped.outcome(), stopped.reason()),
        };
        (self.count)(protocol, outcome);
        self.log.add(v1::EgressLogEntry {
            outcome: outcome.into(),
            protocol: protocol.into(),
            host,
            port: port.into(),
            reason: reason.to_owned(),
            ..v1::EgressLogEntry::default()
        });
    }

    pub(crate) fn answers(&self) -> Vec<Answer> {
        self.state.lock().answers.iter().cloned().collect()
    }

    pub(crate) fn remember(&self, address: Ipv4Addr, name: &Name) {
        self.remember_until(address, name, Instant::now() + ANSWER_LIFETIME);
    }

    pub(crate) fn remember_until(&self, address: Ipv4Addr, name: &Name, expiry: Instant) {
        let answers = &mut self.state.lock().answers;
        answers.retain(|known| !known.is_for(address, name));
        if answers.len() == MAX_ANSWERS {
            answers.pop_front();
        }
        answers.push_back(Answer { address, name: name.clone(), expiry });
    }

    /// Marks an answer as used, so that it is forgotten last. Returns whether the sandbox got it, and it has not
    /// expired.
    pub(crate) fn touch_answer(&self, address: Ipv4Addr, name: &Name) -> bool {
        let answers = &mut self.state.lock().answers;
        let index = answers.iter().rposition(|known| known.is_for(address, name));
        let Some(answer) = index.and_then(|index| answers.remove(index)) else { return false };
        let is_valid = Instant::now() < answer.expiry;
        answers.push_back(answer);
        is_valid
    }

    /// The name for which the sandbox got `address`. It prefers one that may use `port`, then one with a header rule,
    /// and then the most recent.
    pub(crate) fn name_of(&self, address: Ipv4Addr, port: u16) -> Option<Name> {
        let State { answers, policy, .. } = &*self.state.lock();
        let names = answers.iter().filter(|known| known.address == address).map(|known| &known.name);
        let to = |name: &Name| Destination { name: Some(name.clone()), address: Some(address), port };
        names.max_by_key(|name| (policy.check(&to(name)).is_ok(), policy.host(name, port).is_some())).cloned()
    }

    pub(crate) fn has_handshake(&self, id: HandshakeId) -> bool {
        self.state.lock().open.values().any(|open| open.handshake == Some(id))
    }

    /// Gives a stream from the sandbox's `port` to the connection that waits for it. Returns it if there is none.
    pub(crate) fn hand_over(&self, stream: Stream, port: u16, to: SocketAddrV4) -> Option<Stream> {
        let mut state = self.state.lock();
        let waiting = state
            .open
            .values_mut()
            .filter(|open| open.waiter.is_some() && open.handshake.is_some_and(|id| id.to == to));
        // NAT changes a port that the sandbox also uses for another server.
        let found = waiting.max_by_key(|open| open.handshake.is_some_and(|id| id.from.port() == port));
        match found.and_then(|open| open.waiter.take()) {
            Some(waiter) => waiter.send(stream).err(),
            None => Some(stream),
        }
    }

    /// Registers a new connection, which holds a `share` of the agent's limit. `Err`: the limit that is reached.
    pub(crate) fn admit(
        self: &Arc<Self>,
        share: OwnedSemaphorePermit,
        handshake: Option<HandshakeId>,
    ) -> Result<Slot, Stopped> {
        let mut state = self.state.lock();
        if state.open.len() >= MAX_CONNECTIONS {
            return Err(Stopped::Refused(format!(
                "the sandbox has too many connections (limit {MAX_CONNECTIONS})"
            )));
        }
        let id = state.next_id;
        let cancel = self.gone.child_token();
        let closed = CancellationToken::new();
        state.next_id += 1;
        state.open.insert(
            id,
            OpenConnection {
                route: None,
                handshake,
                waiter: None,
                early: None,
                cancel: cancel.clone(),
                closed: closed.clone(),
            },
        );
        let connection = Connection { sandbox: Arc::clone(self), id, cancel };
        Ok(Slot { connection, _closed: closed.drop_guard(), _share: share })
    }
}

/// A handle of one connection of a sandbox.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub sandbox: Arc<Sandbox>,
    id: u64,
    cancel: CancellationToken,
}

impl Connection {
    /// Checks a route against the current policy. From then on, a policy that forbids it closes the connection.
    pub(crate) fn follow(&self, route: Route) -> Result<(), Stopped> {
        let mut state = self.sandbox.state.lock();
        route.check(&state.policy)?;
        if let Some(open) = state.open.get_mut(&self.id) {
            open.route = Some(route);
        }
        Ok(())
    }

    /// Yields the sandbox's stream once the listener has accepted it.
    pub(crate) fn expect_stream(&self) -> oneshot::Receiver<Stream> {
        let (waiter, stream) = oneshot::channel();
        self.sandbox.state.lock().open.entry(self.id).and_modify(|open| open.waiter = Some(waiter));
        stream
    }

    /// Replaces the unused connection to the chosen address.
    pub(crate) fn replace_early(&self, early: Option<BufReader<Stream>>) -> Option<BufReader<Stream>> {
        std::mem::replace(&mut self.sandbox.state.lock().open.get_mut(&self.id)?.early, early)
    }

    /// Resets the connection, and ends its tasks.
    pub(crate) fn abort(&self) {
        self.cancel.cancel();
    }

    /// Runs a task until the connection is closed.
    pub(crate) fn spawn(&self, task: impl Future + Send + 'static) {
        let cancel = self.cancel.clone();
        tokio::spawn(async move {
            cancel.run_until_cancelled(task).await;
        });
    }
}

/// A connection's place within the limits. Dropping it ends the connection's tasks.
#[derive(Debug)]
pub(crate) struct Slot {
    pub connection: Connection,
    _closed: DropGuard,
    _share: OwnedSemaphorePermit,
}

impl Slot {
    pub(crate) fn fill(self, stream: Stream) -> Socket {
        Socket { stream: stream.cancel_when_abandoned(self.connection.cancel.clone()), slot: self }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Connection { sandbox, id, cancel } = &self.connection;
        cancel.cancel();
        sandbox.state.lock().open.remove(id);
    }
}

/// The sandbox's side of a connection.
#[derive(Debug)]
pub(crate) struct Socket {
    stream: Stream,
    slot: Slot,
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.slot.connection.cancel.is_cancelled() {
            self.stream.reset_on_close();
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, to)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
