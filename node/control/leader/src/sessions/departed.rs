//! When the agents of closed sessions were last heard from.

use std::collections::BTreeMap;

use sandkeeper_statemachine::{AgentId, Incarnation};
use tokio::time::Instant;

/// The most incarnations remembered per agent. The records are drained several times a second.
const MAX_INCARNATIONS: usize = 4;

/// When one incarnation of an agent last sent a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastMessage {
    pub(crate) incarnation: Incarnation,
    pub(crate) at: Instant,
}

/// Keyed by agent and incarnation. A new incarnation may come and go before the state knows it, and the old one's leases count
/// from the old one's last message.
#[derive(Debug, Default)]
pub(crate) struct Departed(BTreeMap<AgentId, Vec<LastMessage>>);

impl Departed {
    pub(super) fn note(&mut self, agent: &AgentId, incarnation: Incarnation, heard: Instant) {
        let incarnations = self.0.entry(agent.clone()).or_default();
        match incarnations.iter_mut().find(|last| last.incarnation == incarnation) {
            Some(last) => last.at = heard.max(last.at),
            None => incarnations.push(LastMessage { incarnation, at: heard }),
        }
        if incarnations.len() > MAX_INCARNATIONS {
            incarnations.remove(0);
        }
    }

    /// When this incarnation was last heard from, if one of its sessions has closed.
    pub(crate) fn heard(&self, agent: &AgentId, incarnation: Incarnation) -> Option<Instant> {
        self.0.get(agent)?.iter().find(|last| last.incarnation == incarnation).map(|last| last.at)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_incarnation_has_its_own_last_heard_time() {
        let mut departed = Departed::default();
        let agent = "a".parse().unwrap();
        let now = Instant::now();
        let life = |start| Incarnation { start, ..Incarnation::default() };
        departed.note(&agent, life(1), now);
        departed.note(&agent, life(2), now + Duration::from_secs(3));
        departed.note(&agent, life(1), now - Duration::from_secs(1));
        assert_eq!(departed.heard(&agent, life(1)), Some(now));
        assert_eq!(departed.heard(&agent, life(2)), Some(now + Duration::from_secs(3)));
        assert_eq!(departed.heard(&agent, life(3)), None);
        for start in 3..100 {
            departed.note(&agent, life(start), now);
        }
        assert_eq!(departed.0[&agent].len(), MAX_INCARNATIONS);
    }
}
