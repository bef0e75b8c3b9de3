//! The stream of one session, from the hello to its end.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_tasks::connections::TunnelConnections;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::agent_message::Body as Up;
use sandkeeper_proto::v1::server_message::Body as Down;
use sandkeeper_transport::tls::TlsFailure;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::Sessions;
use crate::mailbox::{Link, Message};
use crate::wire;

/// The most messages queued for a control node. An inventory of 100,000 sandboxes takes 200.
const MAX_QUEUED_MESSAGES: usize = 1_024;
/// The timeout for connecting, and again for the welcome.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// The most heartbeats that await an acknowledgement. One that is older than a minute extends no lease.
const MAX_UNACKNOWLEDGED: usize = 60;

/// The delay before a node of another cluster is dialed again. One of ours may have its address by then.
const FOREIGN_NODE_DELAY: Duration = Duration::from_secs(10);

/// How a session ended.
#[derive(Debug)]
pub(super) enum End {
    /// The agent is shutting down.
    Cancelled,
    /// No welcome arrived.
    NotReached(String),
    /// TLS or authentication failed, which lasts until a certificate or a setting changes.
    Rejected {
        /// What failed, and what to do about it.
        message: &'static str,
        /// The cause.
        error: String,
    },
    /// The connection broke.
    Lost(String),
    /// The control node ended it.
    Goodbye {
        /// The reason, for operators.
        reason: String,
        /// The delay before reconnecting.
        retry_after: Duration,
    },
    /// The node has a newer session through another address.
    Superseded,
}

/// Dials `address` and runs the session until it ends.
pub(super) async fn run(
    sessions: &Sessions,
    address: SocketAddr,
    number: u64,
    token: &CancellationToken,
) -> End {
    let connections = &sessions.connections;
    let connect =
        || Ok::<_, tonic::transport::Error>((connections.lease(address)?, connections.for_tunnels(address)?));
    let (lease, tunnels) = match connect() {
        Ok(connected) => connected,
        Err(error) => return End::NotReached(with_causes(&error)),
    };
    let (outbound, queue) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let hello = sessions.hello(number);
    let reported_devices = hello.devices.clone();
    if outbound.try_send(wire::message(Up::Hello(hello))).is_err() {
        return End::NotReached("cannot queue the hello".to_owned());
    }
    let mut client = lease.client();
    let opening = timeout(OPENING_TIMEOUT, client.connect(ReceiverStream::new(queue)));
    let inbound = tokio::select! {
        () = token.cancelled() => return End::Cancelled,
        opened = opening => match opened {
            Err(_) => return End::NotReached(format!("no response within {OPENING_TIMEOUT:?}")),
            Ok(Err(status)) => return not_opened(&status),
            Ok(Ok(response)) => response.into_inner(),
        },
    };
    let close = token.child_token();
    let link =
        Link { server: address, tunnels: tunnels.clone(), outbound: outbound.clone(), close: close.clone() };
    if sessions.mailbox.send(Message::Opened { session: number, link }).await.is_err() {
        return End::Cancelled;
    }
    let mut stream = SessionStream {
        sessions,
        address,
        number,
        inbound,
        outbound,
        tunnels,
        spare_connections: 0,
        welcomed: false,
        node: String::new(),
        heartbeats: 0,
        last_heartbeat: BootTime::default(),
        pace: Duration::ZERO,
        reported_images: String::new(),
        reported_roots: None,
        reported_devices,
        volume_status: sessions.volume_status.clone(),
        unacknowledged: VecDeque::new(),
        heard: None,
    };
    let end = stream.serve(&close).await;
    stream.tunnels.close();
    // This is the session's last message, so the loop acts on it with all earlier ones processed.
    let _ = sessions.mailbox.send(Message::Closed { session: number }).await;
    match end {
        _ if token.is_cancelled() => End::Cancelled,
        End::Lost(error) if !stream.welcomed => End::NotReached(error),
        end => end,
    }
}

/// Classifies the failure of a session's call.
fn not_opened(status: &Status) -> End {
    let failure = TlsFailure::find(status);
    let message = match (&failure, status.code()) {
        (Some(TlsFailure::TlsRequired), _) => {
            "the control node rejected this agent; restart it with --join-token or --tls-dir"
        }
        (Some(TlsFailure::NoTls), _) => {
            "TLS with the control node failed; an agent with a certificate needs nodes that run with --tls-dir"
        }
        (Some(TlsFailure::CertificateRejected(_)), _)
        | (None, Code::Unauthenticated | Code::PermissionDenied) => {
            "the control node rejected this agent; give it a new join token or certificate"
        }
        (Some(_), _) => "TLS with the control node failed; check --servers, and ca.crt in the TLS directory",
        (None, _) => return End::NotReached(with_causes(status)),
    };
    End::Rejected {
        message,
        error: failure.map_or_else(|| status.message().to_owned(), |failure| failure.to_string()),
    }
}

/// Waits until a check of the volume store has another result than `known`, and returns whether the store works.
async fn store_change(
    status: Option<&mut watch::Receiver<v1::VolumeStatus>>,
    known: Option<bool>,
) -> Option<bool> {
    let works = |status: &v1::VolumeStatus| status.store_error.as_ref().map(String::is_empty);
    let changed = status?.wait_for(|status| works(status).is_some() && works(status) != known).await.ok()?;
    works(&changed)
}

struct SessionStream<'a> {
    sessions: &'a Sessions,
    address: SocketAddr,
    number: u64,
    inbound: Streaming<v1::ServerMessage>,
    outbound: mpsc::Sender<v1::AgentMessage>,
    tunnels: TunnelConnections,
    /// How many connections for tunnels the node lets this agent keep ready.
    spare_connections: usize,
    welcomed: bool,
    /// The node's name, from its welcome.
    node: String,
    heartbeats: u64,
    last_heartbeat: BootTime,
    /// The heartbeat interval that the node asked for. Zero: the agent's own.
    pace: Duration,
    /// The digest of the image list that was last sent to this node.
    reported_images: String,
    reported_roots: Option<v1::TlsRoots>,
    reported_devices: Option<v1::OfferedDevices>,
    /// Tracks which volume status was last sent to this node.
    volume_status: Option<watch::Receiver<v1::VolumeStatus>>,
    /// The number and send time of each unacknowledged heartbeat.
    unacknowledged: VecDeque<(u64, BootTime)>,
    /// The send time of the newest acknowledged heartbeat.
    heard: Option<BootTime>,
}

impl SessionStream<'_> {
    async fn serve(&mut self, close: &CancellationToken) -> End {
        let mut ticks = interval(self.sessions.heartbeat_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let opened = Instant::now();
        let mut store_status = self.sessions.volume_status.clone();
        let mut store_works = None;
        let mut pressure = self.sessions.pressure.subscribe();
        let mut load = self.sessions.load.subscribe();
        loop {
            tokio::select! {
                () = close.cancelled() => {
                    return End::Lost("the agent closed the session".to_owned());
                }
                message = self.inbound.message() => {
                    let end = match message {
                        Ok(Some(message)) => self.receive(message).await,
                        Ok(None) => Some(End::Lost("the control node closed the stream".to_owned())),
                        Err(status) => Some(End::Lost(with_causes(&status))),
                    };
                    if let Some(end) = end {
                        return end;
                    }
                    if self.welcomed && self.heartbeats == 0 {
                        ticks.reset_immediately();
                    }
                }
                // Placement waits for this news, so it does not wait for the next tick.
                Some(works) = store_change(store_status.as_mut(), store_works), if self.heartbeats > 0 => {
                    store_works = Some(works);
                    if let Err(end) = self.heartbeat() {
                        return end;
                    }
                }
                Ok(()) = pressure.changed(), if self.heartbeats > 0 => {
                    if let Err(end) = self.heartbeat() {
                        return end;
                    }
                }
                Ok(()) = load.changed(), if self.heartbeats > 0 => {
                    if let Err(end) = self.heartbeat() {
                        return end;
                    }
                }
                () = self.sessions.refusals.urgent(), if self.heartbeats > 0 => {
                    if let Err(end) = self.heartbeat() {
                        return end;
                    }
                }
                _ = ticks.tick() => {
                    if self.is_superseded() {
                        return End::Superseded;
                    }
                    if self.welcomed {
                        let expects_tasks = self.sessions.runs_tasks && self.sessions.agent_status.borrow().used.slots > 0;
                        self.tunnels.maintain(if expects_tasks { self.spare_connections } else { 0 });
                        if self.is_due()
                            && let Err(end) = self.heartbeat()
                        {
                            return end;
                        }
                    } else if opened.elapsed() > OPENING_TIMEOUT {
                        return End::Lost(format!("no welcome within {OPENING_TIMEOUT:?}"));
                    }
                }
            }
        }
    }

    /// Whether a heartbeat is due at this tick. A node with many agents asks for fewer, but leases are extended and
    /// changed devices are reported at every tick.
    fn is_due(&self) -> bool {
        let since = self.last_heartbeat.until(BootTime::now());
        self.heartbeats == 0
            || self.sessions.agent_status.borrow().leased
            || self.sessions.offered_devices() != self.reported_devices
            || since + self.sessions.heartbeat_interval / 2 >= self.pace
    }

    fn heartbeat(&mut self) -> Result<(), End> {
        self.heartbeats += 1;
        if self.unacknowledged.len() == MAX_UNACKNOWLEDGED {
            self.unacknowledged.pop_front();
        }
        // The time is taken before sending, because the lease runs from here.
        self.last_heartbeat = BootTime::now();
        self.unacknowledged.push_back((self.heartbeats, self.last_heartbeat));
        let used = wire::capacity(self.sessions.agent_status.borrow().used);
        let (image_digest, images) = self.take_unreported_images();
        let volumes = self.take_unreported_volume_status();
        let batch = self.sessions.refusals.take_batch();
        let heartbeat = v1::Heartbeat {
            number: self.heartbeats,
            used: Some(used),
            image_digest,
            images,
            volumes,
            tls_roots: self.take_unreported_roots(),
            pressure: self.sessions.reported_pressure(),
            egress_refusals: batch.refusals,
            dropped_egress_refusals: batch.dropped,
            tunnel_error: self.tunnels.error().unwrap_or_default(),
            devices: self.take_unreported_devices(),
            busy: self.sessions.load.borrow().is_busy(),
        };
        self.outbound
            .try_send(wire::message(Up::Heartbeat(heartbeat)))
            .map_err(|_| End::Lost("the control node is not reading messages".to_owned()))
    }

    /// The agent's roots, unless this node already has them.
    fn take_unreported_roots(&mut self) -> Option<v1::TlsRoots> {
        let roots = self.sessions.connections.tls_roots()?;
        if self.reported_roots.as_ref() == Some(&roots) {
            return None;
        }
        self.reported_roots = Some(roots.clone());
        Some(roots)
    }

    /// The offered devices, unless this node already has them.
    fn take_unreported_devices(&mut self) -> Option<v1::OfferedDevices> {
        let devices = self.sessions.offered_devices();
        if devices == self.reported_devices {
            return None;
        }
        self.reported_devices.clone_from(&devices);
        devices
    }

    /// The volume status, unless this node already has it.
    fn take_unreported_volume_status(&mut self) -> Option<v1::VolumeStatus> {
        let status = self.volume_status.as_mut()?.borrow_and_update();
        (self.heartbeats == 1 || status.has_changed()).then(|| status.clone())
    }

    /// The digest of the image list, and the list itself unless this node already has it.
    fn take_unreported_images(&mut self) -> (String, Vec<String>) {
        let Some(list) = &self.sessions.images else { return (String::new(), Vec::new()) };
        let list = list.borrow().clone();
        if self.reported_images == list.digest {
            return (list.digest.clone(), Vec::new());
        }
        self.reported_images.clone_from(&list.digest);
        (list.digest.clone(), list.names.clone())
    }

    /// Handles a message from the control node. `Some`: the session is over.
    async fn receive(&mut self, message: v1::ServerMessage) -> Option<End> {
        let received = BootTime::now();
        let mut foreign = false;
        match &message.body {
            None => return None,
            Some(Down::HeartbeatAck(ack)) => {
                self.acknowledged(ack.number, received);
                return None;
            }
            Some(Down::Goodbye(goodbye)) => return Some(self.goodbye(goodbye).await),
            Some(Down::Members(members)) => {
                self.pace = Duration::from_millis(members.heartbeat_interval_millis);
                self.spare_connections = members.spare_connections as usize;
                self.sessions.directory.learn(self.number, &members.servers);
                return None;
            }
            Some(Down::Welcome(welcome)) => {
                // The loop closes a foreign session, or moves to its cluster. Nodes of two clusters may share a name.
                let ours = self.sessions.agent_status.borrow().cluster_id.clone();
                foreign = ![&welcome.cluster_id, &welcome.predecessor_id, ""].contains(&ours.as_str());
                if ours.is_empty() || ours == welcome.cluster_id {
                    self.welcomed_by(&welcome.node);
                    tracing::info!(
                        server = %self.address, session = self.number, node = welcome.node,
                        connection = welcome.connection_id, "session opened"
                    );
                }
            }
            Some(_) => {}
        }
        let session = self.number;
        let heard = self.heard;
        let message = Message::Server { session, message: Box::new(message), received, heard };
        match self.sessions.mailbox.send(message).await {
            // An immediate retry would get the same welcome.
            Ok(()) if foreign => {
                let reason = "the control node belongs to another cluster".to_owned();
                Some(End::Goodbye { reason, retry_after: FOREIGN_NODE_DELAY })
            }
            Ok(()) => None,
            Err(_) => Some(End::Cancelled),
        }
    }

    /// Handles an acknowledgement: a quorum confirmed the leader after it received that heartbeat.
    fn acknowledged(&mut self, number: u64, known: BootTime) {
        while let Some((sent, at)) = self.unacknowledged.pop_front_if(|(sent, _)| *sent <= number) {
            if sent == number {
                let at = if planted(Bug::LeaseFromReceiving) { known } else { at };
                self.heard = self.heard.max(Some(at));
                if let Some(lease) = &self.sessions.lease {
                    lease.acknowledged(at, known);
                }
            }
        }
    }

    fn welcomed_by(&mut self, node: &str) {
        self.welcomed = true;
        node.clone_into(&mut self.node);
        self.tunnels.set_node(node);
        let mut nodes = self.sessions.nodes();
        nodes.names.insert(self.address, self.node.clone());
        // Two addresses may lead to one node, and the older session's welcome may arrive later.
        let newest = nodes.sessions.entry(self.node.clone()).or_default();
        *newest = self.number.max(*newest);
    }

    fn is_superseded(&self) -> bool {
        !self.node.is_empty() && self.sessions.nodes().sessions.get(&self.node) != Some(&self.number)
    }

    async fn goodbye(&self, goodbye: &v1::Goodbye) -> End {
        if goodbye.superseded {
            return End::Superseded;
        }
        if goodbye.fatal {
            let server = self.address.to_string();
            let reason = goodbye.reason.clone();
            let v1::Goodbye { duplicate, registered_start, .. } = *goodbye;
            let message = Message::Rejected { server, reason, duplicate, registered_start };
            // This stops the loop, unless it has already stopped.
            let _ = self.sessions.mailbox.send(message).await;
        }
        End::Goodbye {
            reason: goodbye.reason.clone(),
            retry_after: Duration::from_millis(goodbye.retry_after_millis.into()),
        }
    }
}
