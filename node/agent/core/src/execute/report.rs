//! Sends reports and pongs to control nodes.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::table::Phase;
use sandkeeper_proto::v1;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use super::Executor;
use crate::mailbox::Link;
use crate::session::AgentStatus;
use crate::wire;

/// How long the report that a start has begun may wait. A start that finishes sooner needs one report instead of two.
const REPORT_DELAY: Duration = Duration::from_millis(50);

impl Executor {
    /// Reports the current state of changed sandboxes to the leader, and publishes usage to sessions.
    pub(crate) fn flush(&mut self) {
        let agent_status = AgentStatus::new(&self.state);
        self.agent_status.send_if_modified(|known| {
            let changed = *known != agent_status;
            *known = agent_status;
            changed
        });
        self.meter.publish(&self.state);
        let leader = self.state.fence.leader();
        let inventory = leader.and_then(|session| self.volumes.as_mut()?.take_report(session));
        if inventory.is_none() && self.try_delay_reports() {
            return;
        }
        self.reports_due = None;
        let changed_generations = std::mem::take(&mut self.unreported);
        // Without a leader, no report is needed: the next one asks for the inventory.
        let Some(session) = leader else { return };
        let processed = self.state.fence.processed(session);
        let reports = changed_generations
            .iter()
            .map(|(id, generation)| wire::report(&self.state, id, *generation, &self.host))
            .collect();
        self.send(session, wire::reports(self.state.fence.term, processed, reports));
        self.send(session, inventory.into_iter().collect());
    }

    /// Delays the reports if they only say that starts have begun, and returns whether they must still wait.
    ///
    /// All reports wait or none, because each message covers every command that was processed before it.
    fn try_delay_reports(&mut self) -> bool {
        let is_starting = |(id, generation): &(String, u64)| {
            self.state.table.get(id).is_some_and(|sandbox| {
                sandbox.generation == *generation && matches!(sandbox.phase, Phase::Creating { .. })
            })
        };
        if self.unreported.is_empty() || !self.unreported.iter().all(is_starting) {
            return false;
        }
        let now = Instant::now();
        now < *self.reports_due.get_or_insert(now + REPORT_DELAY)
    }

    /// Registers the link for replies on a session.
    pub(crate) fn link(&mut self, session: u64, link: Link) {
        self.links.insert(session, link);
    }

    pub(crate) fn pong(&mut self, session: u64, ping: &v1::Ping) {
        let is_delivered = self.deliveries.get(&ping.sandbox_id).is_none_or(TaskTracker::is_empty);
        let pong = wire::pong(ping.id, self.state.table.get(&ping.sandbox_id), is_delivered);
        let Some(link) = self.links.get(&session).filter(|_| ping.egress && pong.terms.is_some()) else {
            return self.send(session, vec![wire::message(v1::agent_message::Body::Pong(pong))]);
        };
        let runtime = Arc::clone(&self.runtime);
        let outbound = link.outbound.clone();
        let id = ping.sandbox_id.clone();
        self.spawn(async move {
            let plan = if let Some(networks) = runtime.networks() {
                networks.stored_egress(&id).await
            } else {
                None
            };
            let body = v1::agent_message::Body::EgressPong(v1::EgressPong { pong: Some(pong), plan });
            // If the queue is full, the ping times out.
            let _ = outbound.try_send(wire::message(body));
            None
        });
    }

    /// The address of the control node at the other end.
    pub(super) fn server(&self, session: u64) -> String {
        self.links
            .get(&session)
            .map_or_else(|| format!("of session {session}"), |link| link.server.to_string())
    }

    pub(super) fn send(&mut self, session: u64, messages: Vec<v1::AgentMessage>) {
        let Some(link) = self.links.get(&session) else { return };
        for message in messages {
            if link.outbound.try_send(message).is_err() {
                tracing::warn!(
                    session,
                    server = %link.server,
                    "session closed: the control node is not reading messages"
                );
                link.close.cancel();
                self.links.remove(&session);
                return;
            }
        }
    }

    pub(super) fn close(&mut self, session: u64) {
        if let Some(link) = self.links.remove(&session) {
            link.close.cancel();
        }
    }
}
