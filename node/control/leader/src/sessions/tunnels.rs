//! Tunnels, through which this node relays between a client and a sandbox. Each direction has a small buffer, then backpressure.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, BoxStream, Stream, StreamExt};
use parking_lot::Mutex;
use sandkeeper_control_ingress::bounds::open_files;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_statemachine::{AgentId, Label};
use sandkeeper_transport::shares::{Claim, DEFAULT_MAX_TUNNELS, Full, Permit, Pool};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Status, Streaming};
use uuid::Uuid;

use super::Session;
use super::backlog::Backlog;

/// The default limit on the tunnels of one node. Each has two connections.
pub const MAX_TUNNELS: usize = DEFAULT_MAX_TUNNELS;

/// The messages buffered in each direction.
const BUFFERED_MESSAGES: usize = 4;

/// One item from the agent. A failure is the last item.
pub type FromAgent = Result<Relayed, v1::TunnelFailure>;

/// What a tunnel carries from the agent.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each piece of output")]
pub enum Relayed {
    /// Output of a command, or log data without a position.
    Output(Output),
    /// Log data with its position.
    Log(v1::LogChunk),
    /// A message of a resumable task, and the failure that it reports.
    Frame(Box<v1::RunTaskResponse>, Option<v1::TunnelFailure>),
}

/// The client's end of a tunnel. When it is dropped, the agent stops what it started for the tunnel.
#[derive(Debug)]
pub struct Tunnel {
    pub up: mpsc::Receiver<FromAgent>,
    pub down: mpsc::Sender<v1::TunnelDown>,
    /// Cancelled when this is dropped, or by whoever finds that the caller has gone.
    pub end: CancellationToken,
    _guard: DropGuard,
}

impl Tunnel {
    pub fn new(up: mpsc::Receiver<FromAgent>, down: mpsc::Sender<v1::TunnelDown>) -> Self {
        let end = CancellationToken::new();
        Self { up, down, _guard: end.clone().drop_guard(), end }
    }
}

/// The agent's end of a tunnel that waits for its agent to dial in.
#[derive(Debug)]
pub struct Expected {
    /// The agent that was asked for the tunnel.
    agent: AgentId,
    /// Whether that agent's session has a certificate.
    certified: bool,
    up: mpsc::Sender<FromAgent>,
    down: mpsc::Receiver<v1::TunnelDown>,
    dialled: oneshot::Sender<()>,
    permit: Permit,
    backlog: Backlog,
    /// The caller's namespace. `None` for an operator.
    namespace: Option<Label>,
}

/// Why there is no tunnel.
#[derive(Debug)]
pub enum NotOpened {
    /// This node has no tunnel left for the caller.
    TooMany(Full),
    /// The agent is not connected or does not respond. Holds a message for the user.
    Agent(String),
}

/// The tunnels of this node.
#[derive(Clone, Debug)]
pub struct Tunnels {
    /// The tunnels that were requested but not yet dialled.
    expected: Arc<Mutex<BTreeMap<String, Expected>>>,
    /// Also counts the streams that are forwarded to other nodes.
    pub pool: Pool,
    backlog: Backlog,
}

impl Default for Tunnels {
    fn default() -> Self {
        Self::new(MAX_TUNNELS)
    }
}

impl Tunnels {
    pub(super) fn new(max_tunnels: usize) -> Self {
        let open_files = open_files().map_or(u64::MAX, |files| files as u64);
        let pool = Pool::of_tunnels("control node", max_tunnels, open_files);
        Self { expected: Arc::default(), pool, backlog: Backlog::new(max_tunnels) }
    }

    pub(super) async fn open(
        &self,
        session: &Session,
        sandbox_id: String,
        kind: v1::open_tunnel::Kind,
        claim: &Claim,
        deadline: Instant,
    ) -> Result<Tunnel, NotOpened> {
        let permit = self.pool.take(claim).map_err(NotOpened::TooMany)?;
        let agent = &session.spec.agent_id;
        let tunnel_id = Uuid::new_v4().to_string();
        let (up, from_agent) = mpsc::channel(BUFFERED_MESSAGES);
        let (to_agent, down) = mpsc::channel(BUFFERED_MESSAGES);
        let (dialled, dial) = oneshot::channel();
        let expected = Expected {
            agent: agent.clone(),
            certified: session.certified,
            up,
            down,
            dialled,
            permit,
            backlog: self.backlog.clone(),
            namespace: claim.tenant().and_then(|name| name.parse().ok()),
        };
        self.expected.lock().insert(tunnel_id.clone(), expected);
        let for_operator = claim.is_operator();
        let namespace = claim.share().unwrap_or_default().to_owned();
        let open = v1::OpenTunnel {
            tunnel_id: tunnel_id.clone(),
            sandbox_id,
            kind: Some(kind),
            for_operator,
            namespace,
        };
        let message = v1::ServerMessage {
            body: Some(v1::server_message::Body::OpenTunnel(open)),
            ..v1::ServerMessage::default()
        };
        // The caller may go away while it waits.
        let _forget = Forget { tunnels: self, tunnel_id: &tunnel_id };
        let gone = || NotOpened::Agent(format!("agent {agent} disconnected"));
        let asked = async {
            session.outbox.send(Ok(message)).await.map_err(|_| gone())?;
            dial.await.map_err(|_| gone())
        };
        match timeout_at(deadline, session.ended.run_until_cancelled(asked)).await {
            Ok(Some(Ok(()))) => Ok(Tunnel::new(from_agent, to_agent)),
            Ok(Some(Err(why))) => Err(why),
            // The agent dialled at the last moment and may start a command, so the call must not be repeated.
            _ if self.expected.lock().remove(&tunnel_id).is_none() => Ok(Tunnel::new(from_agent, to_agent)),
            Ok(None) => Err(gone()),
            Err(_) => Err(NotOpened::Agent(match session.tunnel_error.lock().as_str() {
                "" => format!("agent {agent} did not open the tunnel in time"),
                error => format!("agent {agent} cannot open tunnels: {error}"),
            })),
        }
    }

    /// Takes the agent's end of a tunnel. `None` if the tunnel is not expected, or if `may_join` rejects its agent and
    /// whether that agent's session has a certificate. The tunnel then keeps waiting.
    pub fn dialled(
        &self,
        tunnel_id: &str,
        may_join: impl FnOnce(&AgentId, bool) -> bool,
    ) -> Option<Expected> {
        let mut expected = self.expected.lock();
        let waiting = expected.get(tunnel_id)?;
        if may_join(&waiting.agent, waiting.certified) { expected.remove(tunnel_id) } else { None }
    }
}

impl Expected {
    /// Returns the stream to the agent, and the task that relays the agent's output to the client.
    pub fn join(
        self,
        inbound: Streaming<v1::TunnelUp>,
        stop: CancellationToken,
    ) -> (BoxStream<'static, Result<v1::TunnelDown, Status>>, impl Future<Output = ()> + Send + 'static) {
        let Self { up, down, dialled, permit, backlog, namespace, .. } = self;
        let close = stop.child_token();
        // If the caller has given up, its end is closed, and the agent will notice.
        let _ = dialled.send(());
        let to_agent = ReceiverStream::new(down).map(Ok).take_until(close.clone().cancelled_owned()).boxed();
        let pass_on = async move {
            let _held = permit;
            let relay = async {
                if let Err(evicted) = backlog.relay(from_agent(inbound), &up, namespace.as_ref()).await {
                    // The agent stops the task now. The caller learns why when it reads again.
                    close.cancel();
                    let reason = evicted.to_string();
                    let _ = up.send(Err(v1::TunnelFailure { reason, ..v1::TunnelFailure::default() })).await;
                }
            };
            tokio::select! {
                () = stop.cancelled() => {}
                () = up.closed() => {}
                () = relay => {}
            }
        };
        (to_agent, pass_on)
    }
}

/// The agent's messages. A failure is the last one.
fn from_agent(inbound: Streaming<v1::TunnelUp>) -> impl Stream<Item = FromAgent> {
    stream::unfold(Some((inbound, false)), |open| async move {
        let (mut inbound, mut unfinished) = open?;
        let message = next_message(&mut inbound, &mut unfinished).await?;
        let open = message.is_ok().then_some((inbound, unfinished));
        Some((message, open))
    })
}

/// `unfinished` is set while a log with positions lacks its `exited`. The end of the stream alone may be a cancellation.
async fn next_message(inbound: &mut Streaming<v1::TunnelUp>, unfinished: &mut bool) -> Option<FromAgent> {
    loop {
        return Some(match inbound.message().await {
            Ok(None) if *unfinished => {
                let reason = "the agent closed the tunnel before the end of the log".to_owned();
                Err(v1::TunnelFailure { reason, ..v1::TunnelFailure::default() })
            }
            Ok(None) => return None,
            Ok(Some(v1::TunnelUp { log: Some(chunk), .. })) => {
                *unfinished = true;
                Ok(Relayed::Log(chunk))
            }
            Ok(Some(v1::TunnelUp { frame: Some(frame), failure, .. })) => Ok(Relayed::Frame(frame, failure)),
            Ok(Some(v1::TunnelUp { failure: Some(failure), .. })) => Err(failure),
            Ok(Some(v1::TunnelUp { output, .. })) => match output.and_then(|output| output.output) {
                Some(output) => {
                    *unfinished &= !matches!(output, Output::Exited(_));
                    Ok(Relayed::Output(output))
                }
                None => continue,
            },
            Err(status) => {
                let reason = format!("the tunnel to the agent failed: {}", status.message());
                Err(v1::TunnelFailure { reason, ..v1::TunnelFailure::default() })
            }
        });
    }
}

/// Removes an abandoned tunnel from the expected ones.
struct Forget<'a> {
    tunnels: &'a Tunnels,
    tunnel_id: &'a str,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.tunnels.expected.lock().remove(self.tunnel_id);
    }
}
