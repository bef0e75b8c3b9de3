//! The order in which namespaces are served: start-time fair queuing.
//!
//! A virtual clock counts work. An item starts where the previous item of its namespace ends, or at the clock if that is
//! later, and items leave in the order of their starts. So a namespace without a backlog goes next, and a batch of 100
//! creates counts as 100 single ones.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use sandkeeper_statemachine::Label;
use tokio::time::Instant;

/// The least work in a turn. It costs about as much as the entry that carries it.
const MIN_TURN: u64 = 8;

/// A command costs the cluster about this many times as long as its decision takes.
const COST_PER_DECISION: u32 = 8;

/// How long a namespace counts as active after new work, and as busy after a backlog of more than a turn.
const RECENT: Duration = Duration::from_secs(1);

/// The waiting items of all namespaces.
#[derive(Debug)]
pub(super) struct Turns<T> {
    /// By start and arrival.
    items: BTreeMap<(u64, u64), T>,
    /// The namespaces that have a backlog, or are active or busy.
    lanes: HashMap<Label, Lane>,
    clock: u64,
    /// The latest end of any item.
    end: u64,
    arrivals: u64,
    timing: Option<Timing>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Timing {
    fastest_commit: Duration,
    /// A moving average of the time to decide one unit of work.
    decision: Duration,
}

#[derive(Debug)]
struct Lane {
    /// The end of the namespace's last item.
    end: u64,
    active_until: Instant,
    busy_until: Instant,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), lanes: HashMap::new(), clock: 0, end: 0, arrivals: 0, timing: None }
    }
}

impl<T> Turns<T> {
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// The work that precedes the next item of a namespace.
    pub(super) fn backlog(&self, namespace: &Label) -> u64 {
        self.lanes.get(namespace).map_or(0, |lane| lane.end.saturating_sub(self.clock))
    }

    pub(super) fn push(&mut self, namespace: Label, item: T, work: u64, is_new_work: bool, now: Instant) {
        let lane = self.lanes.entry(namespace).or_insert(Lane { end: 0, active_until: now, busy_until: now });
        let start = lane.end.max(self.clock);
        lane.end = start + work;
        if is_new_work {
            lane.active_until = now + RECENT;
        }
        self.end = self.end.max(lane.end);
        self.arrivals += 1;
        self.items.insert((start, self.arrivals), item);
    }

    /// Takes the next item, if it starts before `limit`.
    pub(super) fn pop(&mut self, limit: Option<u64>) -> Option<T> {
        let next = self.items.first_entry().filter(|next| limit.is_none_or(|limit| next.key().0 < limit))?;
        let ((start, _), item) = next.remove_entry();
        self.clock = if self.items.is_empty() { self.end } else { start };
        Some(item)
    }

    /// While one namespace is busy and another is only active, returns the limit that gives each namespace one turn.
    /// Also forgets idle namespaces.
    pub(super) fn contention(&mut self, now: Instant) -> Option<u64> {
        let turn = self.turn();
        let mut any_busy = false;
        let mut any_quiet = false;
        self.lanes.retain(|_, lane| {
            if lane.end > self.clock + turn {
                lane.busy_until = now + RECENT;
            }
            let busy = now < lane.busy_until;
            let active = now < lane.active_until;
            any_busy |= busy;
            any_quiet |= active && !busy;
            busy || active || lane.end > self.clock
        });
        let next = self.items.first_key_value().map_or(self.clock, |((start, _), _)| *start);
        (any_busy && any_quiet).then_some(next + turn)
    }

    /// Notes how long an entry took to commit, and each unit of its work to decide.
    pub(super) fn record_timing(&mut self, commit: Duration, decision: Duration) {
        let before = self.timing.unwrap_or(Timing { fastest_commit: commit, decision });
        self.timing = Some(Timing {
            fastest_commit: before.fastest_commit.min(commit),
            decision: (before.decision * 7 + decision) / 8,
        });
    }

    /// The work that costs as much time as a commit, so that slow disks and networks get larger turns. It uses the fastest
    /// commit, because slower ones include the load, which larger turns would raise further.
    fn turn(&self) -> u64 {
        let Timing { fastest_commit, decision } = self.timing.unwrap_or_default();
        let work = fastest_commit.as_nanos().checked_div((decision * COST_PER_DECISION).as_nanos());
        MIN_TURN.max(work.unwrap_or(0) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(turns: &mut Turns<String>, namespace: &str, count: u64, work: u64, now: Instant) {
        for number in 0..count {
            turns.push(namespace.parse().unwrap(), format!("{namespace}{number}"), work, true, now);
        }
    }

    fn take(turns: &mut Turns<String>, now: Instant) -> Vec<String> {
        let limit = turns.contention(now);
        std::iter::from_fn(|| turns.pop(limit)).collect()
    }

    #[test]
    fn namespaces_take_turns_by_work_and_each_keeps_its_order() {
        let mut turns = Turns::default();
        let now = Instant::now();
        push(&mut turns, "a", 2, 3, now);
        push(&mut turns, "b", 5, 1, now);
        assert_eq!(take(&mut turns, now), ["a0", "b0", "b1", "b2", "a1", "b3", "b4"]);
    }

    #[test]
    fn an_idle_namespace_saves_no_credit() {
        let mut turns = Turns::default();
        let now = Instant::now();
        push(&mut turns, "a", 6, 1, now);
        for _ in 0..4 {
            turns.pop(None).unwrap();
        }
        push(&mut turns, "b", 3, 1, now);
        assert_eq!(take(&mut turns, now), ["b0", "a4", "b1", "a5", "b2"]);
    }

    #[test]
    fn a_flood_is_limited_only_while_a_quiet_namespace_is_active() {
        let mut turns = Turns::default();
        let now = Instant::now();
        push(&mut turns, "a", 100, 1, now);
        assert_eq!(turns.contention(now), None);
        push(&mut turns, "b", 100, 1, now);
        assert_eq!(turns.contention(now), None);
        push(&mut turns, "quiet", 1, 1, now);
        assert_eq!(take(&mut turns, now).len(), 17);
        assert_eq!(take(&mut turns, now + RECENT / 2).len(), 16);
        assert_eq!(take(&mut turns, now + RECENT).len(), 168);
        assert_eq!(turns.contention(now + RECENT * 2), None);
        assert!(turns.lanes.is_empty());
    }

    #[test]
    fn a_turn_costs_as_much_as_the_fastest_commit() {
        let mut turns = Turns::<()>::default();
        for (commit, decision, turn) in
            [(16, 10, 200), (4, 10, 50), (900, 10, 50), (4, 90, 25), (0, 10, MIN_TURN)]
        {
            turns.record_timing(Duration::from_millis(commit), Duration::from_micros(decision));
            assert_eq!(turns.turn(), turn);
        }
    }
}
