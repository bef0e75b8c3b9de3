//! Decides which AUTO_RECREATE sandboxes may be started elsewhere. Pure: the caller passes the leader's monotonic time.
//!
//! A LOST sandbox qualifies once its agent has been silent for longer than its known lease, because its guard has
//! terminated it by then (`docs/concepts/guarantees.md`). A FAILED sandbox is known to be gone, but waits for its
//! recovery timeout to avoid a restart loop. Sandboxes that were lost together with most agents wait ([`Pause`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{Generation, Phase, Sandbox, SandboxId, State};
use tokio::time::Instant;

use super::pause::Pause;
use super::silence::LastHeard;

/// The most sandboxes passed to the decider per check. The next check follows after 250 ms.
const MAX_AT_ONCE: usize = 500;

/// Tracks the sandboxes that await recovery.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// When this leader first saw each FAILED sandbox.
    failed: BTreeMap<SandboxId, (Generation, Instant)>,
    pause: Pause,
}

impl Recovery {
    /// The number of agents whose recovery is paused because they were lost together.
    pub(super) fn paused_agents(&self) -> usize {
        self.pause.agents()
    }

    /// The sandboxes that may be started elsewhere now.
    pub(super) fn due(
        &mut self,
        state: &State,
        heard: &LastHeard,
        now: Instant,
    ) -> Vec<(SandboxId, Generation)> {
        let paused = state.recovery_paused();
        let mut waiting_agents = BTreeSet::new();
        let mut waiting = 0;
        let mut failed = BTreeMap::new();
        let mut due = Vec::new();
        for sandbox in state.recoverable().filter(|sandbox| !state.is_held_back(sandbox)) {
            let generation = sandbox.status.generation;
            let since = match sandbox.status.phase {
                Phase::Lost if let Some(agent) = sandbox.holder().filter(|agent| paused.contains(*agent)) => {
                    waiting_agents.insert(agent.clone());
                    waiting += 1;
                    continue;
                }
                Phase::Lost => lost_for(sandbox, heard, now),
                // An earlier generation may still run, on an agent that is lost.
                _ if !sandbox.status.held.is_empty() => None,
                _ => {
                    let known = self.failed.get(&sandbox.id).filter(|(known, _)| *known == generation);
                    let since = known.map_or(now, |(_, since)| *since);
                    failed.insert(sandbox.id.clone(), (generation, since));
                    Some(now.saturating_duration_since(since))
                }
            };
            let timeout = seconds(sandbox.status.recovery_timeout_seconds);
            if since.is_some_and(|since| since >= timeout) && due.len() < MAX_AT_ONCE {
                due.push((sandbox.id.clone(), generation));
            }
        }
        self.failed = failed;
        self.pause.note(waiting_agents, waiting, now);
        due
    }
}

/// How long the agent of a LOST sandbox has been silent, for the recovery timeout. `None` if the sandbox has no lease,
/// or the lease has not expired.
fn lost_for(sandbox: &Sandbox, heard: &LastHeard, now: Instant) -> Option<Duration> {
    if planted(Bug::RecoveryWithoutLease) {
        return Some(Duration::MAX);
    }
    let lease = seconds(sandbox.status.lease?);
    let silence = heard.silence(sandbox.holder()?, now);
    (silence >= lease).then_some(silence)
}

fn seconds(seconds: u32) -> Duration {
    Duration::from_secs(seconds.into())
}
