//! `AgentService`, which agents connect to.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use sandkeeper_control_leader::sessions::{OUTBOX, OfferedDevices, Pings, Session, VolumeActivities};
use sandkeeper_proto::NODE_NAME_KEY;
use sandkeeper_proto::v1::agent_service_server::AgentService;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{AgentId, AgentSpec, Cluster};
use sandkeeper_transport::ConnectionInfo;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::info;
use uuid::Uuid;

use super::gate::AgentGate;
use super::goodbye::{goodbye_with_delay, not_yet};
use super::hello::{agent_spec, check_host};
use super::{claims, session};
use crate::access::Caller;

/// The timeout for an agent's hello, and for the creation of a new cluster.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Which cluster an agent belongs to.
enum Belonging {
    Ours,
    /// A cluster whose agents this one takes over.
    Moves,
    /// The cluster that this one was restored from, before `agents rehome`. Holds the reason for the agent.
    Waits(String),
    /// An unrelated cluster.
    Elsewhere,
}

/// `theirs` is the agent's cluster id, or empty if it has none yet.
fn belonging(cluster: &Cluster, theirs: &str) -> Belonging {
    let is = |id: Option<Uuid>| id.is_some_and(|id| id.to_string() == theirs);
    if theirs.is_empty() || is(Some(cluster.id)) {
        Belonging::Ours
    } else if is(cluster.predecessor) {
        Belonging::Moves
    } else if is(cluster.restored.map(|restored| restored.from)) {
        Belonging::Waits(format!(
            "this agent belongs to cluster {theirs}, and cluster {} was restored from a backup of it; to move the \
             agent, run `sandkeeper agents rehome`",
            cluster.id
        ))
    } else {
        Belonging::Elsewhere
    }
}

type Outbound = BoxStream<'static, Result<v1::ServerMessage, Status>>;

async fn read_hello(inbound: &mut Streaming<v1::AgentMessage>) -> Result<v1::Hello, Status> {
    let timed_out = |_| Status::deadline_exceeded("timed out waiting for the agent's hello");
    let message = timeout(HELLO_TIMEOUT, inbound.message()).await.map_err(timed_out)??;
    match message.and_then(|message| message.body) {
        Some(v1::agent_message::Body::Hello(hello)) => Ok(hello),
        _ => Err(Status::invalid_argument("the first message of a session must be a hello")),
    }
}

/// Sends a first message. This cannot fail: the channel is new, and the caller holds the receiver.
fn send_first(outbox: &mpsc::Sender<Result<v1::ServerMessage, Status>>, message: v1::ServerMessage) {
    let _ = outbox.try_send(Ok(message));
}

impl AgentGate {
    /// The cluster, which may be about to be created.
    async fn cluster(&self) -> Result<Cluster, Status> {
        let view = self
            .replica
            .wait_for(Instant::now() + HELLO_TIMEOUT, |view| view.state.cluster().is_some())
            .await;
        let cluster = view.ok().and_then(|view| view.state.cluster());
        cluster.ok_or_else(|| Status::unavailable("the cluster has not been created yet: try again"))
    }

    /// The response to the hello of an agent of the cluster `theirs`, and whether it begins a session.
    fn reply_to_hello(
        &self,
        cluster: &Cluster,
        spec: &AgentSpec,
        theirs: &str,
        connection_id: &str,
    ) -> (v1::ServerMessage, bool) {
        let welcome = |predecessor_id: &str| {
            let welcome = v1::Welcome {
                cluster_id: cluster.id.to_string(),
                node: self.node.clone(),
                connection_id: connection_id.to_owned(),
                predecessor_id: predecessor_id.to_owned(),
            };
            let body = Some(v1::server_message::Body::Welcome(welcome));
            v1::ServerMessage { body, ..v1::ServerMessage::default() }
        };
        match belonging(cluster, theirs) {
            Belonging::Ours => match self.turns.come_back_in() {
                None => (welcome(""), true),
                Some(retry_after_millis) => {
                    self.sessions.heard(spec);
                    let reason = "too many agents are connecting to this node at once";
                    (goodbye_with_delay(reason, retry_after_millis, false), false)
                }
            },
            // The agent switches to this cluster and reconnects.
            Belonging::Moves => (welcome(theirs), false),
            Belonging::Waits(reason) => (not_yet(&reason), false),
            // The agent decides what to do. It may have left this cluster for a restored one, and must not exit because an
            // old node is back.
            Belonging::Elsewhere => (welcome(""), false),
        }
    }
}

#[sandkeeper_macros::service]
impl AgentService for AgentGate {
    type ConnectStream = Outbound;
    type TunnelStream = BoxStream<'static, Result<v1::TunnelDown, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<v1::AgentMessage>>,
    ) -> Result<Response<Outbound>, Status> {
        let remote = request.extensions().get::<ConnectionInfo>().and_then(|connection| connection.remote);
        let peer = remote.map_or_else(|| "unknown".to_owned(), |address| address.to_string());
        let caller = Caller::from_request(&request);
        let mut inbound = request.into_inner();
        let hello = read_hello(&mut inbound).await?;
        let spec = agent_spec(&hello)?;
        let certified = claims::check(&caller, &spec.agent_id)?;
        let cluster = self.cluster().await?;
        check_host(&spec, !hello.cluster_id.is_empty(), &self.replica.view().state)?;
        let (outbox, receiver) = mpsc::channel(OUTBOX);
        let outbound = ReceiverStream::new(receiver).boxed();
        let connection_id = format!("{}-{}", spec.agent_id, peer.replace(['.', ':'], "-"));
        let (reply, begins_session) = self.reply_to_hello(&cluster, &spec, &hello.cluster_id, &connection_id);
        send_first(&outbox, reply);
        if !begins_session {
            return Ok(Response::new(outbound));
        }
        let session = Arc::new(Session {
            spec,
            number: hello.session,
            connection_id,
            certified,
            outbox,
            process_id: hello.process_id,
            summarizes: hello.summarizes,
            pings: Pings::default(),
            dirty: Arc::default(),
            ended: CancellationToken::new(),
            heard: Mutex::new(Instant::now()),
            volumes: VolumeActivities::default(),
            tls_roots: Mutex::default(),
            tunnel_error: Mutex::default(),
            devices: OfferedDevices::new(hello.devices.unwrap_or_default()),
            busy: AtomicBool::new(false),
            remote,
        });
        if let Err(goodbye) = self.admit(&session).await {
            // Only the leader rejects permanently, so the agent must learn its address.
            session::send_members(&session, self.members.borrow().clone(), Duration::ZERO, 0);
            send_first(&session.outbox, goodbye);
            return Ok(Response::new(outbound));
        }
        session.hear();
        let AgentSpec { agent_id, incarnation, .. } = &session.spec;
        info!(agent = %agent_id, %incarnation, %peer, certified, "agent session started");
        let gate = self.clone();
        self.tasks.spawn(async move {
            session::run(Arc::clone(&session), inbound, gate.clone()).await;
            gate.sessions.leave(&session);
        });
        Ok(Response::new(outbound))
    }

    async fn tunnel(
        &self,
        request: Request<Streaming<v1::TunnelUp>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        let caller = Caller::from_request(&request);
        let mut inbound = request.into_inner();
        let timed_out =
            |_| Status::deadline_exceeded("timed out waiting for the first message of the tunnel");
        let received = timeout(HELLO_TIMEOUT, inbound.message()).await.map_err(timed_out)?;
        let Ok(Some(first)) = received else {
            return Err(Status::invalid_argument("the first message of a tunnel must contain the tunnel id"));
        };
        let may_join = |agent: &AgentId, certified| claims::may_join(&caller, agent, certified);
        let Some(expected) = self.sessions.tunnels.dialled(&first.tunnel_id, may_join) else {
            let mut status = Status::not_found("no caller is waiting for this tunnel");
            if let Ok(name) = self.node.parse() {
                status.metadata_mut().insert(NODE_NAME_KEY, name);
            }
            return Err(status);
        };
        let (to_agent, pass_on) = expected.join(inbound, self.stop.clone());
        self.tasks.spawn(pass_on);
        Ok(crate::bulk::response(to_agent))
    }
}
