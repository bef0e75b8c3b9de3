//! Logs the affected agents and the remedy while recovery is paused because many agents were lost together
//! ([`sandkeeper_statemachine::State::recovery_paused`]).

use std::collections::BTreeSet;
use std::time::Duration;

use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_statemachine::AgentId;
use tokio::time::Instant;
use tracing::{info, warn};

/// How often the message is repeated, so that it stays near the end of the log.
const LOG_INTERVAL: Duration = Duration::from_mins(1);
/// The most agents that are named. The rest are only counted.
const MAX_NAMED: usize = 10;

/// Tracks a recovery pause for logging.
#[derive(Debug, Default)]
pub(super) struct Pause {
    agents: BTreeSet<AgentId>,
    logged: Option<Instant>,
}

impl Pause {
    /// The number of agents whose sandboxes are waiting.
    pub(super) fn agents(&self) -> usize {
        self.agents.len()
    }

    /// Records that `sandboxes` of these agents are waiting. Logs at the start, every minute, and at the end.
    pub(super) fn note(&mut self, agents: BTreeSet<AgentId>, sandboxes: usize, now: Instant) {
        let due = self.logged.is_none_or(|logged| now.saturating_duration_since(logged) >= LOG_INTERVAL);
        if !agents.is_empty() && due {
            self.logged = Some(now);
            mark(Mark::RecoveryPaused);
            warn!(
                agents = names(&agents),
                sandboxes,
                "recovery is paused: these agents were lost within one minute and outnumber the remaining agents, \
                 which suggests a network partition. Their sandboxes are not restarted elsewhere until they \
                 reconnect. If they are shut down, run `sandkeeper agents recover AGENT…` or `sandkeeper agents \
                 recover --all`"
            );
        } else if agents.is_empty() && !self.agents.is_empty() {
            self.logged = None;
            info!(agents = names(&self.agents), "recovery is no longer paused");
        }
        self.agents = agents;
    }
}

fn names(agents: &BTreeSet<AgentId>) -> String {
    let named = agents.iter().take(MAX_NAMED).map(AgentId::as_str).collect::<Vec<_>>().join(", ");
    match agents.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_logged_at_the_start_every_minute_and_at_the_end() {
        let mut pause = Pause::default();
        let start = Instant::now();
        let agents = |count: usize| (0..count).map(|i| format!("a{i:02}").parse().unwrap()).collect();
        let mut logged_at = Vec::new();
        for (second, count) in [(0, 0), (1, 3), (30, 4), (61, 4), (62, 4), (90, 0), (91, 0), (92, 2)] {
            let now = start + Duration::from_secs(second);
            pause.note(agents(count), 7, now);
            assert_eq!(pause.agents(), count);
            if pause.logged == Some(now) {
                logged_at.push(second);
            }
        }
        assert_eq!(logged_at, [1, 61, 92]);
        assert_eq!(names(&agents(2)), "a00, a01");
        assert!(names(&agents(12)).ends_with("a09 and 2 more"));
    }
}
