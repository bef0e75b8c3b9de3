//! The starts and stops that a follower has seen begin, and not end.
//!
//! If it is elected, their agents go first, because the old leader may not have sent the commands. This is only a hint: every
//! agent gets its turn without it.

use std::collections::BTreeMap;

use sandkeeper_statemachine::{AgentId, Event, EventKind, SandboxId};

/// The most that are remembered: twice the decider's queue.
const MOST: usize = 16_384;

#[derive(Default)]
pub(super) struct Unfinished(BTreeMap<SandboxId, AgentId>);

impl Unfinished {
    pub(super) fn note(&mut self, event: &Event) {
        let subject = &event.header.subject;
        let Some((id, _)) = &subject.sandbox else { return };
        let begins = matches!(
            event.kind,
            EventKind::SandboxAllocated { .. }
                | EventKind::SandboxTerminating { .. }
                | EventKind::SandboxStopping { .. }
        );
        match &subject.agent {
            Some(agent) if begins && self.0.len() < MOST => self.0.insert(id.clone(), agent.clone()),
            _ => self.0.remove(id),
        };
    }

    pub(super) fn take(&mut self) -> BTreeMap<SandboxId, AgentId> {
        std::mem::take(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::ReportedState;
    use test_lives::world::{World, agent};

    use super::*;

    #[test]
    fn a_start_or_a_stop_is_remembered_until_it_ends() {
        let mut world = World::with_agent();
        let [starts, runs, stops, gone] =
            ["starts", "runs", "stops", "gone"].map(|name| world.create_strong(name).0);
        for id in [&runs, &stops, &gone] {
            world.report(id, ReportedState::Running { endpoints: Vec::new(), lease_revision: 0 });
        }
        world.terminate(&stops);
        world.terminate(&gone);
        world.report(&gone, ReportedState::Absent);
        let mut unfinished = Unfinished::default();
        world.entries.iter().flat_map(|entry| &entry.events).for_each(|event| unfinished.note(event));
        assert_eq!(unfinished.take(), [(starts, agent()), (stops, agent())].into());
    }
}
