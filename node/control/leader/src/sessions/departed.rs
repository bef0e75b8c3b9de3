//! When the agents of closed sessions were last heard from.

use std::collections::BTreeMap;

use sandkeeper_statemachine::{AgentId, Incarnation};
use tokio::time::Instant;

/// The most incarnations remembered per agent. The records are drained several times a second.
const LIVES: usize = 4;

/// Keyed by agent and incarnation. A new incarnation may come and go before the state knows it, and the old one's leases count
/// from the old one's last message.
#[derive(Debug, Default)]
pub(crate) struct Departed(BTreeMap<AgentId, Vec<(Incarnation, Instant)>>);

impl Departed {
    pub(super) fn note(&mut self, agent: &AgentId, incarnation: Incarnation, heard: Instant) {
        let lives = self.0.entry(agent.clone()).or_default();
        match lives.iter_mut().find(|(known, _)| *known == incarnation) {
            Some((_, last)) => *last = heard.max(*last),
            None => lives.push((incarnation, heard)),
        }
        if lives.len() > LIVES {
            lives.remove(0);
        }
    }

    /// When this incarnation was last heard from, if one of its sessions has closed.
    pub(crate) fn heard(&self, agent: &AgentId, incarnation: Incarnation) -> Option<Instant> {
        self.0.get(agent)?.iter().find(|(known, _)| *known == incarnation).map(|(_, heard)| *heard)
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
        assert_eq!(departed.0[&agent].len(), LIVES);
    }
}
