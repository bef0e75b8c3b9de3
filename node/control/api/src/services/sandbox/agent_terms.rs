//! Checks that an agent has received a sandbox's new expiry, lease, suspension and size.
//!
//! Agents enforce these on their own, so a change that has not reached the agent may come too late.

use std::time::Duration;

use sandkeeper_async::Backoff;
use sandkeeper_control_leader::sessions::Session;
use sandkeeper_control_wire::resources;
use sandkeeper_statemachine::{KEPT_SETTINGS_SINCE, Phase, Revision, Sandbox, SandboxId};
use sandkeeper_vocabulary::capabilities;
use tokio::time::{Instant, sleep};

use crate::services::Api;

/// The longest time that an update waits for the agent.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause between two pings. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(2);

impl Api {
    /// Waits until the sandbox's agent enforces the terms as of `revision`. Returns a warning if it does not in time.
    pub(in crate::services) async fn confirm_terms(
        &self,
        id: &SandboxId,
        revision: Revision,
        deadline: Instant,
    ) -> Option<String> {
        let now = Instant::now();
        // The response must still reach the caller.
        let deadline = now + TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
        let replica = self.parts().raft.replica();
        let is_current = replica.reach_revision(revision, deadline).await.is_ok();
        // An older leader does not send the expiry time that agents repeat.
        let can_ask = replica.look(|view| view.state.cluster_version()) >= KEPT_SETTINGS_SINCE;
        let mut backoff = Backoff::new(FIRST_PAUSE, TIMEOUT);
        loop {
            let sandbox = replica.look(|view| view.state.sandbox(id).cloned())?;
            let runs = matches!(sandbox.status.phase, Phase::Allocated | Phase::Running | Phase::Lost);
            let agent = sandbox.holder().filter(|_| runs)?;
            let session = self.parts().sessions.get(agent).filter(|_| is_current);
            if let Some(session) = &session
                && has_terms(session, &sandbox, can_ask, deadline).await
            {
                return None;
            }
            if session.is_none() || Instant::now() + backoff.peek() >= deadline {
                return Some(format!(
                    "the change is recorded, but agent {agent} has not confirmed it; until it does, the previous expiry, \
                     failure policy, size and suspension apply, and may stop {}",
                    sandbox.spec.name.name
                ));
            }
            if let Some(session) = session {
                session.hurry(id);
            }
            sleep(backoff.advance()).await;
        }
    }
}

/// Whether the agent enforces the sandbox's recorded terms. If it cannot be asked, a live session has to suffice.
async fn has_terms(session: &Session, sandbox: &Sandbox, can_ask: bool, deadline: Instant) -> bool {
    if !can_ask || !session.responds_to_pings() {
        return session.is_alive(TIMEOUT);
    }
    let Some(pong) = session.ping(sandbox.id.to_string(), deadline).await else { return false };
    let status = &sandbox.status;
    match pong.terms.filter(|terms| terms.generation == status.generation) {
        Some(terms) => {
            let lease = terms.lease.map(|lease| lease.length_millis / 1_000);
            let limits = sandbox.spec.template.resources;
            let resizes = session.spec.effective_capabilities().features.contains(capabilities::RESIZE);
            !terms.ended
                && (!resizes || terms.resources.unwrap_or_default() == resources(limits))
                && terms.frozen == status.suspension.is_some()
                && terms.expire_time == Some(sandbox.end_time().map_or(0, |time| time.0))
                && lease == status.wanted_lease().map(u64::from)
        }
        // The agent is connected, and gets the terms with the create or right after it.
        None => status.phase == Phase::Allocated,
    }
}
