//! The work that the leader may not have sent to its agents yet.
//!
//! If this node is elected, those agents go first. This is only a hint: every
//! agent gets its turn without it.

use std::collections::{BTreeMap, VecDeque};

use sandkeeper_statemachine::{AccessEvent, AgentId, Event, EventKind, SandboxId, Timestamp};
use sandkeeper_vocabulary::nanos::SECOND;

/// The most that are remembered: twice the decider's queue.
const MAX_REMEMBERED: usize = 16_384;

/// A leader has sent a change if it has decided another event this many nanoseconds later.
const SENT_WITHIN: i64 = 3 * SECOND;

/// The newest changes of terms, egress rules and secrets. No event confirms them, so they are kept for a time.
#[derive(Default)]
pub(super) struct RecentChanges(VecDeque<Change>);

struct Change {
    event: Event,
    time: Timestamp,
}

impl RecentChanges {
    pub(super) fn note(&mut self, event: &Event, time: Timestamp) {
        let is_sent = |oldest: &Change| oldest.time.plus(SENT_WITHIN) < time;
        while self.0.len() >= MAX_REMEMBERED || self.0.front().is_some_and(is_sent) {
            self.0.pop_front();
        }
        let is_change = match &event.kind {
            EventKind::Access(event) => matches!(**event, AccessEvent::Egress(_)),
            EventKind::SandboxUpdated(_)
            | EventKind::SandboxReset
            | EventKind::SandboxSuspended
            | EventKind::SandboxResuming
            | EventKind::SandboxResumed
            | EventKind::SandboxClaimed(_) => true,
            _ => false,
        };
        if is_change {
            self.0.push_back(Change { event: event.clone(), time });
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Event> {
        self.0.iter().map(|change| &change.event)
    }
}

/// The starts and stops that a follower has seen begin, and not end.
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
            Some(agent) if begins && self.0.len() < MAX_REMEMBERED => {
                self.0.insert(id.clone(), agent.clone())
            }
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
    fn a_change_is_remembered_until_an_event_shows_that_the_leader_has_outlived_it() {
        let mut world = World::with_agent();
        world.create_strong("web");
        let other = world.entries.last().unwrap().events[0].clone();
        let mut recent = RecentChanges::default();
        recent.note(&Event { kind: EventKind::SandboxSuspended, ..other.clone() }, Timestamp(0));
        for (after, kept) in [(SENT_WITHIN, 1), (SENT_WITHIN + 1, 0)] {
            recent.note(&other, Timestamp(after));
            assert_eq!(recent.iter().count(), kept);
        }
    }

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
