//! Measures agent silence on the leader's monotonic clock, from the start of its leadership.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::time::Duration;

use sandkeeper_statemachine::{AgentId, AgentStatus, Incarnation, State};
use tokio::time::Instant;

use crate::sessions::{LastMessage, Sessions};

/// An agent that is silent for this long has missed a heartbeat at any pace. No lease is as short.
const SUSPECT_AFTER: Duration = Duration::from_secs(4);

/// When each agent was last heard from, or when this node became leader if that is later. Lease expiry depends on this,
/// so it is never earlier than the true time.
#[derive(Debug, Default)]
pub(super) struct LastHeard(BTreeMap<AgentId, LastMessage>);

impl LastHeard {
    /// Updates the times from the sessions. `now` must be read before the call.
    pub(super) fn update(&mut self, state: &State, sessions: &Sessions, now: Instant) {
        // Merge the three lists, which are sorted by agent name. Looking up each of 10,000 agents four times a second
        // would be a third of an idle leader's work.
        let mut known = std::mem::take(&mut self.0).into_iter().peekable();
        let mut open = sessions.last_heard().into_iter().peekable();
        let heard = state.agents().map(|agent| {
            let id = &agent.spec.agent_id;
            let incarnation = agent.spec.incarnation;
            let before = seek(&mut known, id, incarnation).unwrap_or(now);
            let last = seek(&mut open, id, incarnation).map_or(before, |heard| heard.max(before));
            (id.clone(), LastMessage { incarnation, at: last })
        });
        self.0 = heard.collect();
        let departed = sessions.take_departed();
        for (id, LastMessage { incarnation, at: last }) in &mut self.0 {
            if let Some(heard) = departed.heard(id, *incarnation) {
                *last = heard.max(*last);
            }
        }
    }

    /// How long an agent has been silent; zero for an unknown agent.
    pub(super) fn silence(&self, agent: &AgentId, now: Instant) -> Duration {
        self.0.get(agent).map_or(Duration::ZERO, |last| now.saturating_duration_since(last.at))
    }

    /// READY agents that have been silent for `lost_after`.
    pub(super) fn lost(
        &self,
        state: &State,
        now: Instant,
        lost_after: Duration,
    ) -> Vec<(AgentId, Incarnation)> {
        let silent = self.0.iter().filter(|(_, last)| now.saturating_duration_since(last.at) >= lost_after);
        let ready =
            silent.filter_map(|(id, _)| state.agent(id)).filter(|agent| agent.status == AgentStatus::Ready);
        ready.map(|agent| (agent.spec.agent_id.clone(), agent.spec.incarnation)).collect()
    }

    /// Whether the silent READY agents would make the lost ones a majority. Recovery must wait until they are heard or marked,
    /// because only then can [`State::recovery_paused`] tell. A leader may also have failed while it marked them.
    pub(super) fn may_be_mass_loss(&self, state: &State, now: Instant, lost_after: Duration) -> bool {
        let suspects = self.lost(state, now, SUSPECT_AFTER.min(lost_after)).len();
        let ready = || state.agents().filter(|agent| agent.status == AgentStatus::Ready).count();
        suspects > 0 && 2 * (ready() - suspects) < state.agent_count()
    }

    #[cfg(test)]
    pub(super) fn heard(mut self, agent: &AgentId, incarnation: Incarnation, at: Instant) -> Self {
        self.0.insert(agent.clone(), LastMessage { incarnation, at });
        self
    }
}

/// Advances to `agent`, and returns when this incarnation was last heard from.
fn seek(
    by_name: &mut Peekable<impl Iterator<Item = (AgentId, LastMessage)>>,
    agent: &AgentId,
    incarnation: Incarnation,
) -> Option<Instant> {
    while by_name.next_if(|(id, _)| id < agent).is_some() {}
    let (_, last) = by_name.next_if(|(id, _)| id == agent)?;
    (last.incarnation == incarnation).then_some(last.at)
}
