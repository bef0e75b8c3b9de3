//! The task of one session. It receives the agent's messages, and owns the applier's worker while this node leads.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sandkeeper_control_consensus::raft::LeaderTerm;
use sandkeeper_control_leader::applier::{Verdict, Worker};
use sandkeeper_control_leader::decider::{ReporterId, StoreReport};
use sandkeeper_control_leader::sessions::Session;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1::{self, agent_message, server_message};
use sandkeeper_redaction::text::shorten;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tonic::{Status, Streaming};
use tracing::{debug, info, warn};

use super::gate::AgentGate;
use super::goodbye::{goodbye, goodbye_with_delay, older_ledger, superseded};
use super::pace::{self, Pace};
use super::{egress_audit, prefetch};

/// The most trusted roots that are kept for an agent.
const MAX_ROOTS: usize = 16;
/// The most idle connections for tunnels that all agents keep ready at this node, and that one does.
const SPARE_CONNECTIONS: usize = 2_048;
const SPARES_PER_AGENT: usize = 2;
/// The most bytes of an agent's error that are kept.
const ERROR_BYTES: usize = 512;

/// Runs a session until its agent disconnects, a newer session replaces it, or the node stops.
pub(super) async fn run(session: Arc<Session>, mut inbound: Streaming<v1::AgentMessage>, gate: AgentGate) {
    let mut leading = Leading { leads: gate.leads.clone(), sequence: 0, worker: None };
    leading.leads.mark_changed();
    // The digest of the image list that the agent last reported in this session.
    let mut reported_images = String::new();
    gate.sessions.unsent.session_started(&session.spec.agent_id);
    gate.knowledge.connect(&session.spec.agent_id, reporter(&session));
    let mut is_late = false;
    let mut members = gate.members.clone();
    members.mark_changed();
    let mut members_are_due = false;
    let mut template_images = gate.template_images.clone();
    let mut prefetched = Vec::new();
    template_images.mark_changed();
    let mut ticks = interval(pace::SHORTEST);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut pace = Pace::new(gate.lost_after);
    let mut sent_spares = spares(gate.sessions.count());
    // Create these once, because each wait registers in a list that all sessions share.
    let mut stopped = pin!(gate.stop.cancelled());
    let mut ended = pin!(session.ended.cancelled());
    let last_message = loop {
        if leading.leads.has_changed().is_err() {
            break None;
        }
        let waits_for_outbox =
            leading.refresh_worker(&session, &gate).is_some_and(|worker| worker.waits_for_outbox());
        // Check on each heartbeat, and on a timer only without one: wakeups are most of an idle session's cost.
        let mut check_is_due = false;
        let leads = pace.is_slowed().then(|| leading.leads.clone());
        tokio::select! {
            () = &mut stopped => break Some(goodbye("this control node is shutting down", false)),
            () = &mut ended => break Some(superseded("a newer session of this agent has taken over")),
            message = inbound.message() => match message {
                // The response has ended, for example after a revocation, but the agent keeps sending.
                Ok(Some(_)) if session.outbox.is_closed() => break None,
                Ok(Some(message)) => {
                    session.hear();
                    check_is_due = matches!(message.body, Some(agent_message::Body::Heartbeat(_)));
                    handle_message(message, &session, leading.refresh_worker(&session, &gate), &gate, &mut reported_images);
                }
                Ok(None) => break None,
                Err(status) => {
                    debug!(agent = %session.spec.agent_id, %status, "agent session failed");
                    break None;
                }
            },
            changed = members.changed() => {
                if changed.is_err() {
                    break None;
                }
                members_are_due = !send_members(&session, members.borrow_and_update().clone(), pace.interval(), sent_spares);
            }
            Ok(()) = template_images.changed() => {
                prefetch::send(&session, &template_images.borrow_and_update(), &mut prefetched);
            }
            marked = session.dirty.take() => {
                if let Some(worker) = leading.refresh_worker(&session, &gate) {
                    worker.reconcile_marked(marked, &gate.replica);
                }
            }
            permit = session.outbox.reserve(), if waits_for_outbox => {
                if permit.is_err() {
                    break None;
                }
                drop(permit);
                if let Some(worker) = leading.refresh_worker(&session, &gate) {
                    worker.resume_sending(&gate.replica);
                }
            }
            verdict = leading.next_finished(&gate) => {
                if let Verdict::Refused(reason) = verdict {
                    warn!(agent = %session.spec.agent_id, %reason, "disconnecting the agent");
                    break Some(rejection(&reason, &session, &gate));
                }
            }
            Some(()) = after_election(leads, &pace, &session) => check_is_due = true,
            _ = ticks.tick() => {
                // Close the session before the agent counts as lost, even if TCP still looks alive.
                if session.last_heard().elapsed() >= pace::session_timeout(gate.lost_after) {
                    // The agent may reconnect at once, because this machine may have caused the silence.
                    break Some(goodbye_with_delay("no message from the agent within the timeout", 0, false));
                }
                check_is_due = true;
            }
        }
        let leads = leading.refresh_worker(&session, &gate).is_some();
        if check_is_due || pace.is_outdated(leads) {
            let agents = gate.sessions.count();
            members_are_due |= pace.update(agents, leads) || spares(agents) != sent_spares;
            if members_are_due {
                sent_spares = spares(agents);
                members_are_due =
                    !send_members(&session, members.borrow().clone(), pace.interval(), sent_spares);
            }
            if is_late != pace.is_late(session.last_heard().elapsed()) {
                is_late = !is_late;
                gate.knowledge.set_late(&session.spec.agent_id, reporter(&session), is_late);
            }
            if let Some(worker) = leading.refresh_worker(&session, &gate) {
                worker.maintain(&gate.replica);
            }
            ticks.reset_after(pace.next_check(session.last_heard().elapsed()));
        }
    };
    end(&session, &gate, !reported_images.is_empty(), last_message);
}

/// Returns when a node that was just elected would hear the agent's next heartbeat, had it not asked for fewer as a
/// follower. That spreads the work of a new leader over one interval.
async fn after_election(
    leads: Option<watch::Receiver<Option<LeaderTerm>>>,
    pace: &Pace,
    session: &Session,
) -> Option<()> {
    leads?.changed().await.ok()?;
    sleep(pace.until_leaders_heartbeat(session.last_heard().elapsed())).await;
    Some(())
}

fn end(session: &Session, gate: &AgentGate, has_images: bool, last_message: Option<v1::ServerMessage>) {
    info!(agent = %session.spec.agent_id, connection = %session.connection_id, "agent session ended");
    gate.knowledge.disconnect(&session.spec.agent_id, reporter(session));
    gate.sessions.unsent.session_ended(&session.spec.agent_id, gate.replica.revision());
    if has_images {
        gate.knowledge.forget_images(&session.spec.agent_id, reporter(session));
    }
    if let Some(last_message) = last_message {
        // If the outbox is full, the agent only sees the stream end.
        let _ = session.outbox.try_send(Ok(last_message));
        let _ = session
            .outbox
            .try_send(Err(Status::unavailable("the session was closed; the goodbye message has the reason")));
    }
}

/// The goodbye for an agent whose registration was rejected.
fn rejection(reason: &str, session: &Session, gate: &AgentGate) -> v1::ServerMessage {
    let id = &session.spec.agent_id;
    let own = session.spec.incarnation;
    match gate.replica.look(|view| view.state.agent(id).map(|agent| agent.spec.incarnation)) {
        Some(registered) if registered.ledger == own.ledger && registered.start > own.start => {
            older_ledger(reason, registered.start)
        }
        _ => goodbye(reason, true),
    }
}

/// How many connections each of this many agents may keep ready.
fn spares(agents: usize) -> u32 {
    (SPARE_CONNECTIONS / agents.max(1)).min(SPARES_PER_AGENT) as u32
}

/// Sends the addresses of all control nodes, and the heartbeat interval and the spare connections that this one wants.
/// Returns false if the outbox is full.
pub(super) fn send_members(
    session: &Session,
    servers: Vec<String>,
    pace: Duration,
    spare_connections: u32,
) -> bool {
    let slower = if pace > pace::SHORTEST { pace } else { Duration::ZERO };
    let heartbeat_interval_millis = u64::try_from(slower.as_millis()).unwrap_or(u64::MAX);
    let body = Some(server_message::Body::Members(v1::Members {
        servers,
        heartbeat_interval_millis,
        spare_connections,
    }));
    session.outbox.try_send(Ok(v1::ServerMessage { body, ..v1::ServerMessage::default() })).is_ok()
}

/// A session's worker. It follows the leadership when it is next needed, so that an election does not wake every session.
struct Leading {
    leads: watch::Receiver<Option<LeaderTerm>>,
    /// The sequence number of the last command of earlier workers.
    sequence: u64,
    worker: Option<Worker>,
}

impl Leading {
    /// Replaces the worker if the leadership has changed, and returns it. There is none while this node does not lead.
    fn refresh_worker(&mut self, session: &Arc<Session>, gate: &AgentGate) -> Option<&mut Worker> {
        if self.leads.has_changed().unwrap_or(true) {
            self.replace_worker(session, gate);
        }
        self.worker.as_mut()
    }

    fn replace_worker(&mut self, session: &Arc<Session>, gate: &AgentGate) {
        if let Some(worker) = self.worker.take() {
            self.sequence = worker.sequence();
        }
        let mut term = *self.leads.borrow_and_update();
        if planted(Bug::ApplierOnFollower) {
            let applied = gate.replica.look(|view| view.applied);
            term = term.or_else(|| applied.map(|id| LeaderTerm { term: id.committed_leader_id().term }));
        }
        self.worker = term.map(|LeaderTerm { term }| {
            let mut worker = Worker::new(term, Arc::clone(session), gate.worker_context(term), self.sequence);
            worker.maintain(&gate.replica);
            worker
        });
    }

    async fn next_finished(&mut self, gate: &AgentGate) -> Verdict {
        match &mut self.worker {
            Some(worker) => worker.next_finished(&gate.replica, &self.leads).await,
            None => std::future::pending().await,
        }
    }
}

/// The id under which this session reports the agent's images.
fn reporter(session: &Session) -> ReporterId {
    (session.spec.incarnation.start, session.number)
}

fn handle_message(
    message: v1::AgentMessage,
    session: &Session,
    mut worker: Option<&mut Worker>,
    gate: &AgentGate,
    reported_images: &mut String,
) {
    match message.body {
        Some(agent_message::Body::Heartbeat(heartbeat)) => {
            egress_audit::log(&heartbeat, &session.spec.agent_id, gate);
            // A heartbeat with a new digest carries the list, which may be empty.
            if heartbeat.image_digest != *reported_images {
                gate.knowledge.set_images(&session.spec.agent_id, reporter(session), heartbeat.images);
                *reported_images = heartbeat.image_digest;
            }
            *session.tunnel_error.lock() =
                shorten(&heartbeat.tunnel_error, ERROR_BYTES).replace(char::is_control, " ");
            let is_fingerprint = |text: &String| text.len() == 64;
            if let Some(v1::TlsRoots { own, trusted }) = heartbeat.tls_roots
                && is_fingerprint(&own)
            {
                let trusted =
                    trusted.iter().filter(|root| is_fingerprint(root)).take(MAX_ROOTS).cloned().collect();
                *session.tls_roots.lock() = Some(v1::TlsRoots { own, trusted });
            }
            if let Some(status) = heartbeat.volumes {
                session.volumes.replace(status);
                let report = StoreReport {
                    check_error: session.volumes.store_error(),
                    upload_error: session.volumes.store_outage(),
                    prepared: session.volumes.prepared(),
                };
                gate.knowledge.set_store_report(&session.spec.agent_id, reporter(session), report);
            }
            let was_busy = session.busy.swap(heartbeat.busy, Ordering::Relaxed);
            if was_busy != heartbeat.busy {
                gate.knowledge.set_busy(&session.spec.agent_id, reporter(session), heartbeat.busy);
            }
            // Every node keeps them, because the agent does not repeat them for a new leader.
            if let Some(devices) = heartbeat.devices {
                session.devices.replace(devices);
                if let Some(worker) = &mut worker {
                    worker.note_new_devices();
                }
            }
            if let Some(worker) = worker {
                worker.beat(heartbeat.number, &heartbeat.pressure);
            }
        }
        Some(agent_message::Body::Pong(pong)) => {
            session.pings.receive(v1::EgressPong { pong: Some(pong), plan: None })
        }
        Some(agent_message::Body::EgressPong(pong)) => session.pings.receive(pong),
        Some(agent_message::Body::Hello(_)) | None => {}
        Some(body) => {
            if let Some(worker) = worker {
                worker.hear(body, &gate.replica);
            }
        }
    }
}
