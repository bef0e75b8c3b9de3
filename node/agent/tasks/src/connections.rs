//! The connections of one session's tunnels. Each carries one tunnel at a time, and is then kept for the next one. A few are
//! made before they are needed, which saves a command the round trips of a TCP and a TLS handshake.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream;
use parking_lot::Mutex;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::message_error;
use sandkeeper_proto::v1::agent_service_client::AgentServiceClient;
use sandkeeper_proto::{MAX_MESSAGE_BYTES, NODE_NAME_KEY, v1};
use sandkeeper_transport::bulk;
use sandkeeper_transport::replay::{EXTRA_WINDOW, WINDOW};
use sandkeeper_transport::tls::Dialer;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Streaming};
use tower::util::MapRequest;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// What a control node may send into a tunnel before it is read, in bytes. The window of its task bounds that too.
const HTTP2_WINDOW: u32 = (WINDOW + EXTRA_WINDOW) as u32;
/// The most idle connections.
const MAX_IDLE: usize = 8;
/// How long an idle connection is kept beyond the wanted spares.
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);
/// A connection gets no new tunnel after this age, so that a renewed certificate is used soon.
const MAX_AGE: Duration = Duration::from_mins(10);
/// How many connections are tried while a load balancer leads them to other nodes than the session's.
const MAX_ATTEMPTS: usize = 32;
/// So many failures in a row are reported, because a node that stops causes single ones.
const REPORTED_FAILURES: u32 = 3;
/// The pause after a spare connection has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Makes and keeps the tunnel connections to one control node. Clones share the idle ones.
#[derive(Clone, Debug)]
pub struct TunnelConnections(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    endpoint: Endpoint,
    dialer: Dialer,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The name of the session's node.
    node: String,
    /// The one that was used last is at the end.
    idle: Vec<TunnelConnection>,
    spares: usize,
    refill: Option<AbortOnDropHandle<()>>,
    failures: u32,
    last_error: String,
    is_closed: bool,
}

impl State {
    fn needs_connection(&self) -> bool {
        !self.is_closed && (self.idle.len() < self.spares || self.failures > 0)
    }
}

/// A client whose requests may have a [`bulk::Bypass`].
pub(crate) type TunnelClient = AgentServiceClient<MapRequest<Channel, fn(Request<Body>) -> Request<Body>>>;

/// A connection. Dropping it and its streams closes it.
#[derive(Debug)]
pub(crate) struct TunnelConnection {
    client: TunnelClient,
    made: Instant,
    used: Instant,
}

message_error! {
    /// Why a tunnel was not opened.
    pub(crate) struct DialError;
}

/// A call of `Tunnel` that has reached the session's node.
pub(crate) struct Reached {
    pub(crate) connection: TunnelConnection,
    pub(crate) reply: Reply,
}

/// What the session's node has responded to a tunnel's call.
pub(crate) enum Reply {
    Joined(Box<Streaming<v1::TunnelDown>>),
    /// No caller waits for the tunnel. If `was_repeated`, an earlier attempt may have reached the caller.
    Unknown {
        was_repeated: bool,
    },
}

/// One call of `Tunnel`, until its response begins.
pub(crate) type Calling<'a> = BoxFuture<'a, tonic::Result<Response<Streaming<v1::TunnelDown>>>>;

/// Makes the attempts of one call.
pub(crate) trait Attempt {
    fn call<'a>(&'a mut self, client: &'a mut TunnelClient) -> Calling<'a>;
}

/// A call for a tunnel that does not exist.
struct Test;

impl Attempt for Test {
    fn call<'a>(&'a mut self, client: &'a mut TunnelClient) -> Calling<'a> {
        Box::pin(client.tunnel(stream::iter([v1::TunnelUp::default()])))
    }
}

impl TunnelConnections {
    pub fn new(endpoint: Endpoint, dialer: Dialer) -> Self {
        let endpoint = endpoint
            .initial_stream_window_size(HTTP2_WINDOW)
            .initial_connection_window_size(HTTP2_WINDOW)
            .max_frame_size(bulk::MAX_FRAME_BYTES);
        Self(Arc::new(Shared { endpoint, dialer, state: Mutex::default() }))
    }

    /// Records which node the session has reached.
    pub fn set_node(&self, name: &str) {
        name.clone_into(&mut self.0.state.lock().node);
    }

    /// Keeps this many connections ready, and closes old ones. Call it about every second.
    pub fn maintain(&self, spares: usize) {
        let mut state = self.0.state.lock();
        state.spares = spares.min(MAX_IDLE);
        state.idle.retain(|connection| connection.made.elapsed() < MAX_AGE);
        let unused =
            state.idle.iter().filter(|connection| connection.used.elapsed() >= MAX_IDLE_TIME).count();
        let excess = unused.min(state.idle.len().saturating_sub(spares));
        state.idle.drain(..excess);
        self.refill(&mut state);
    }

    /// Closes the idle connections, and keeps no more. Open tunnels continue.
    pub fn close(&self) {
        let mut state = self.0.state.lock();
        *state = State { node: std::mem::take(&mut state.node), is_closed: true, ..State::default() };
    }

    /// Why tunnels fail, if they keep failing.
    pub fn error(&self) -> Option<String> {
        let state = self.0.state.lock();
        (state.failures >= REPORTED_FAILURES).then(|| state.last_error.clone())
    }

    /// Calls the session's node, on an idle connection or else on new ones. A tunnel id works once, so a repeat is safe.
    pub(crate) async fn reach(&self, attempt: &mut impl Attempt) -> Result<Reached, DialError> {
        let idle = {
            let mut state = self.0.state.lock();
            let idle = state.idle.pop();
            self.refill(&mut state);
            idle
        };
        self.reach_from(idle, attempt).await
    }

    async fn reach_from(
        &self,
        mut idle: Option<TunnelConnection>,
        attempt: &mut impl Attempt,
    ) -> Result<Reached, DialError> {
        let node = self.0.state.lock().node.clone();
        let mut was_repeated = false;
        let mut error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let was_idle = idle.is_some();
            let mut connection = idle.take().unwrap_or_else(|| self.connect());
            let reply = match timeout(CALL_TIMEOUT, attempt.call(&mut connection.client)).await {
                Ok(Ok(response)) => Ok(Reply::Joined(Box::new(response.into_inner()))),
                Ok(Err(status)) if status.code() == Code::NotFound => {
                    // A node before release 0.4.0 does not name itself.
                    if status.metadata().get(NODE_NAME_KEY).is_some_and(|name| *name != node) {
                        error = format!("its connections for {node} reach other nodes");
                        continue;
                    }
                    Ok(Reply::Unknown { was_repeated })
                }
                Ok(Err(status)) => Err(with_causes(&status)),
                Err(_) => Err(format!("no response within {CALL_TIMEOUT:?}")),
            };
            match reply {
                Ok(reply) => {
                    self.record_success();
                    return Ok(Reached { connection, reply });
                }
                Err(why) => error = why,
            }
            // An idle connection may have broken unnoticed, so only the failure of a new one is final.
            if !was_idle {
                break;
            }
            was_repeated = true;
        }
        self.record_failure(&error);
        Err(error.into())
    }

    /// Keeps a connection whose tunnel has ended.
    pub(crate) fn keep(&self, connection: TunnelConnection) {
        let mut state = self.0.state.lock();
        if !state.is_closed && state.idle.len() < MAX_IDLE && connection.made.elapsed() < MAX_AGE {
            state.idle.push(TunnelConnection { used: Instant::now(), ..connection });
        }
    }

    /// A new connection, which is dialled when it is first used. With one stream, it has no writes to coalesce.
    fn connect(&self) -> TunnelConnection {
        let channel = self.0.dialer.connect_lazy_direct(self.0.endpoint.clone(), CONNECT_TIMEOUT);
        let client = TunnelClient::new(MapRequest::new(channel, bulk::complete_request))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        TunnelConnection { client, made: Instant::now(), used: Instant::now() }
    }

    fn refill(&self, state: &mut State) {
        if state.needs_connection() && state.refill.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            state.refill = Some(AbortOnDropHandle::new(tokio::spawn(add_spares(Arc::downgrade(&self.0)))));
        }
    }

    fn record_success(&self) {
        let mut state = self.0.state.lock();
        let was_reported = state.failures >= REPORTED_FAILURES;
        state.failures = 0;
        if was_reported {
            tracing::info!(node = state.node, "tunnels to the control node work again");
        }
    }

    fn record_failure(&self, error: &str) {
        let mut state = self.0.state.lock();
        state.failures = state.failures.saturating_add(1);
        error.clone_into(&mut state.last_error);
        if state.failures == REPORTED_FAILURES {
            tracing::error!(
                node = state.node,
                server = %self.0.endpoint.uri(),
                error,
                "cannot open tunnels, so commands and file calls through this control node fail; let this agent connect \
                 to each control node directly, and not through a proxy"
            );
        }
    }
}

/// Makes connections, one at a time, until enough are ready and the last one has worked.
async fn add_spares(shared: Weak<Shared>) {
    while let Some(connections) = shared.upgrade().map(TunnelConnections)
        && connections.0.state.lock().needs_connection()
    {
        match connections.reach_from(None, &mut Test).await {
            Ok(Reached { connection, .. }) => connections.keep(connection),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use test_ports::Ports;

    use super::*;

    fn to_closed_port(ports: &Ports) -> TunnelConnections {
        let endpoint = Endpoint::from_shared(format!("http://{}", ports.socket(0))).unwrap();
        TunnelConnections::new(endpoint, Dialer::default())
    }

    #[tokio::test(start_paused = true)]
    async fn few_connections_are_kept_and_only_the_spares_for_long() {
        let ports = Ports::take(1);
        let connections = to_closed_port(&ports);
        for _ in 0..=MAX_IDLE {
            connections.keep(connections.connect());
        }
        for (pause, spares, kept) in [(Duration::ZERO, 2, MAX_IDLE), (MAX_IDLE_TIME, 2, 2), (MAX_AGE, 2, 0)] {
            sleep(pause).await;
            connections.maintain(spares);
            assert_eq!(connections.0.state.lock().idle.len(), kept);
        }
        connections.close();
    }

    #[tokio::test]
    async fn repeated_failures_are_reported() {
        let ports = Ports::take(1);
        let connections = to_closed_port(&ports);
        for _ in 0..REPORTED_FAILURES {
            assert_eq!(connections.error(), None);
            assert!(connections.reach_from(None, &mut Test).await.is_err());
        }
        assert!(connections.error().unwrap().contains("refused"));
    }
}
