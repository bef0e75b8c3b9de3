//! Detects mass loss of agents. Many agents lost at once are more likely partitioned (a switch or DNS failure) than
//! dead, and the rest could hardly absorb their sandboxes. Recovery pauses until they return or an operator resumes it.

use std::collections::BTreeSet;

use sandkeeper_vocabulary::nanos::MINUTE;

use crate::state::{Agent, AgentStatus, State};
use crate::values::ids::{AgentId, Timestamp};

/// Losses at most this many nanoseconds apart count as one mass loss. Agents that are cut off at the same moment become
/// LOST within seconds of each other, because each timeout runs from the agent's last heartbeat and restarts under a
/// new leader. A minute also covers a spreading failure. Independent failures are rarely that close together.
pub const TOGETHER_NANOS: i64 = MINUTE;

impl State {
    /// The LOST agents whose recovery is paused, because more agents were lost together with them than survived. An
    /// agent lost independently later counts as a survivor, and one lost long before does not count. An unrelated loss
    /// therefore neither starts nor ends a pause.
    pub fn recovery_paused(&self) -> BTreeSet<AgentId> {
        let lost_agents: Vec<(&Agent, Timestamp)> =
            self.agents.values().filter_map(|agent| Some((agent, agent.lost_since?))).collect();
        let ready = self.agents.values().filter(|agent| agent.status == AgentStatus::Ready).count();
        let mut losses: Vec<Timestamp> = lost_agents.iter().map(|(_, since)| *since).collect();
        losses.sort_unstable();
        let until = |time: Timestamp| losses.partition_point(|loss| *loss <= time);
        let is_paused = |(agent, since): &&(&Agent, Timestamp)| {
            let before = losses.partition_point(|loss| *loss < since.plus(-TOGETHER_NANOS));
            let together = until(since.plus(TOGETHER_NANOS)) - before;
            let later = losses.len() - until(since.plus(TOGETHER_NANOS));
            !agent.recovery_resumed && together > ready + later
        };
        lost_agents.iter().filter(is_paused).map(|(agent, _)| agent.spec.agent_id.clone()).collect()
    }
}
