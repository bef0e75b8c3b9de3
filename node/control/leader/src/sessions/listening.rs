//! For how long this node has had no message from agents that have no session with it, whether or not it leads.

use std::collections::BTreeMap;
use std::time::Duration;

use sandkeeper_proto::internal::Silence;
use sandkeeper_statemachine::AgentId;
use tokio::time::Instant;

/// A node that was not part of a working cluster for longer may have missed messages, or refused sessions. An election
/// takes less.
const LONGEST_GAP: Duration = Duration::from_secs(3);

/// Tracks how long this node has had no message from agents that have no session with it.
#[derive(Debug, Default)]
pub(super) struct Listening {
    period: Option<Period>,
    /// The last messages of recently closed sessions.
    heard: BTreeMap<AgentId, Instant>,
}

/// The time in which agents could have reached this node, without a gap.
#[derive(Clone, Copy, Debug)]
struct Period {
    since: Instant,
    until: Instant,
}

impl Listening {
    pub(super) fn confirm(&mut self, now: Instant) {
        let since = self.since(now).unwrap_or(now);
        self.period = Some(Period { since, until: now });
    }

    pub(super) fn interrupt(&mut self) {
        self.period = None;
    }

    fn since(&self, now: Instant) -> Option<Instant> {
        let is_current = |period: &Period| now.saturating_duration_since(period.until) <= LONGEST_GAP;
        self.period.filter(is_current).map(|period| period.since)
    }

    pub(super) fn note(&mut self, agent: &AgentId, heard: Instant) {
        let last = self.heard.entry(agent.clone()).or_insert(heard);
        *last = heard.max(*last);
    }

    /// Forgets the messages that are older than `age`.
    pub(super) fn prune(&mut self, now: Instant, age: Duration) {
        self.heard.retain(|_, heard| now.saturating_duration_since(*heard) < age);
    }

    /// `in_session` is the last message of the agent's open session.
    pub(super) fn silence(&self, agent: &AgentId, in_session: Option<Instant>, now: Instant) -> Silence {
        let heard = in_session.max(self.heard.get(agent).copied());
        let listens_since = self.since(now).unwrap_or(now);
        let silent = now.saturating_duration_since(heard.map_or(listens_since, |at| at.max(listens_since)));
        Silence { millis: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX), heard: heard.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_only_while_this_node_listens() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let agent: AgentId = "a".parse().unwrap();
        let mut listening = Listening::default();
        let silence = |listening: &Listening, seconds| {
            let Silence { millis, heard } = listening.silence(&agent, None, at(seconds));
            (millis / 1000, heard)
        };
        assert_eq!(silence(&listening, 5), (0, false));
        (5..=20).for_each(|second| listening.confirm(at(second)));
        assert_eq!(silence(&listening, 20), (15, false));
        listening.note(&agent, at(18));
        assert_eq!(silence(&listening, 20), (2, true));
        listening.prune(at(20), Duration::from_secs(2));
        assert_eq!(silence(&listening, 23), (18, false));
        assert_eq!(silence(&listening, 24), (0, false), "this node was cut off or paused");
        listening.confirm(at(24));
        assert_eq!(silence(&listening, 25), (1, false));
    }
}
