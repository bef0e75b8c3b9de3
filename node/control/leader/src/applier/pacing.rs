//! Paces the starts of FAST sandboxes during a flood of creates.
//!
//! Placement spreads an entry's creates over many agents, and an exchange with an agent costs more than a create in it.
//! No response waits for the start of a FAST sandbox, so the starts of consecutive large entries are sent together.

use std::time::Duration;

use sandkeeper_statemachine::{AgentId, Event, EventKind, SandboxId};
use tokio::time::Instant;

/// The starts of an entry with fewer events never wait. A create and its report have three.
pub(super) const LARGE_ENTRY: usize = 128;

/// The time between two rounds of starts, and so the longest wait.
const INTERVAL: Duration = Duration::from_millis(100);

/// This many starts wait no longer.
const MAX_WAITING: usize = 4_096;

/// A sandbox that its agent is to start. Starts sort by agent.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Start {
    pub(super) agent: AgentId,
    pub(super) id: SandboxId,
}

/// The starts that wait for the next round.
#[derive(Default)]
pub(super) struct Pacing {
    starts: Vec<Start>,
    next_round: Option<Instant>,
}

impl Pacing {
    /// Keeps `event` for the next round, if it is the first allocation of a FAST sandbox. Returns whether it has.
    pub(super) fn try_defer(&mut self, event: &Event) -> bool {
        let subject = &event.header.subject;
        if !matches!(event.kind, EventKind::SandboxAllocated { generation: 1, .. }) {
            return false;
        }
        let Some(agent) = &subject.agent else { return false };
        let Some((id @ SandboxId::Fast(_), _)) = &subject.sandbox else { return false };
        self.starts.push(Start { agent: agent.clone(), id: id.clone() });
        true
    }

    /// The time of the next round, if a start waits for it.
    pub(super) fn due(&self) -> Option<Instant> {
        self.next_round.filter(|_| !self.starts.is_empty())
    }

    /// Takes the starts if a round is due. Those of one agent are adjacent, so that its worker is woken once.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Start> {
        let is_due = self.starts.len() >= MAX_WAITING || self.next_round.is_none_or(|round| round <= now);
        if self.starts.is_empty() || !is_due {
            return Vec::new();
        }
        self.next_round = Some(now + INTERVAL);
        self.starts.sort_unstable();
        std::mem::take(&mut self.starts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_round_is_immediate_and_later_ones_are_bounded() {
        let mut pacing = Pacing::default();
        let now = Instant::now();
        let mut round = |starts, at| {
            pacing.starts.extend(
                (0..starts).map(|_| Start { agent: "a".parse().unwrap(), id: SandboxId::Fast([0; 16]) }),
            );
            (pacing.take_due(at).len(), pacing.due())
        };
        assert_eq!(round(0, now), (0, None));
        assert_eq!(round(1, now), (1, None));
        assert_eq!(round(1, now), (0, Some(now + INTERVAL)));
        assert_eq!(round(1, now + INTERVAL / 2), (0, Some(now + INTERVAL)));
        assert_eq!(round(0, now + INTERVAL), (2, None));
        assert_eq!(round(MAX_WAITING, now + INTERVAL), (MAX_WAITING, None));
    }
}
