//! Lets commands gather into large entries while the API's threads are saturated.
//!
//! An entry has a fixed cost on every node, and wakes many agents and clients. Saturated threads submit their backlog one
//! command at a time, and a decider that kept up with them would propose many small entries. Waiting costs little then,
//! because the responses would queue for the same threads.

use std::time::Duration;

use tokio::runtime::RuntimeMetrics;
use tokio::time::Instant;

/// An entry with this much work, in creates, gains little from more.
pub(super) const ENOUGH: u64 = 256;

/// If recent entries had fewer commands, there are too few callers to wait for.
const FEWEST_COMMANDS: u32 = 16;

/// The wait for each command of a recent entry. The threads may be busy with other work, which must not slow down a few
/// callers much.
const WAIT_PER_COMMAND: Duration = Duration::from_micros(300);
const LONGEST_WAIT: Duration = Duration::from_millis(40);

/// How often the threads are checked during a wait.
pub(super) const RECHECK: Duration = Duration::from_micros(500);

#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// A moving average of the commands in an entry.
    average: u32,
    until: Option<Instant>,
}

impl Gathering {
    /// Whether the queued `work` should wait for more.
    pub(super) fn waits(&mut self, work: u64, is_saturated: bool, now: Instant) -> bool {
        let until = *self.until.get_or_insert(now + LONGEST_WAIT.min(WAIT_PER_COMMAND * self.average));
        is_saturated && work < ENOUGH && self.average >= FEWEST_COMMANDS && now < until
    }

    /// Notes that `commands` were taken for an entry.
    pub(super) fn taken(&mut self, commands: usize) {
        self.average = (3 * self.average + commands as u32) / 4;
        self.until = None;
    }
}

/// Whether at least half of a runtime's threads are working.
pub(super) fn is_saturated(runtime: &RuntimeMetrics) -> bool {
    let threads = runtime.num_workers();
    // The count is odd while a thread is parked.
    let working = (0..threads).filter(|thread| runtime.worker_park_unpark_count(*thread).is_multiple_of(2));
    2 * working.count() >= threads
}

#[cfg(test)]
mod tests {
    use test_wait::blocking::eventually;

    use super::*;

    fn after_entries_of(commands: usize) -> Gathering {
        let mut gathering = Gathering::default();
        for _ in 0..20 {
            gathering.taken(commands);
        }
        gathering
    }

    #[test]
    fn only_a_small_entry_of_many_callers_waits_for_saturated_threads() {
        let now = Instant::now();
        assert!(after_entries_of(100).waits(1, true, now));
        assert!(!after_entries_of(100).waits(1, false, now));
        assert!(!after_entries_of(100).waits(ENOUGH, true, now));
        assert!(!after_entries_of(8).waits(1, true, now));
    }

    #[test]
    fn further_commands_do_not_extend_the_wait() {
        for (commands, longest) in [(20, 20 * WAIT_PER_COMMAND), (2_000, LONGEST_WAIT)] {
            let mut gathering = after_entries_of(commands);
            let now = Instant::now();
            assert!(gathering.waits(1, true, now));
            assert!(gathering.waits(2, true, now + longest / 2));
            assert!(!gathering.waits(3, true, now + longest));
        }
    }

    #[test]
    fn a_runtime_is_saturated_only_while_it_works() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let metrics = runtime.metrics();
        eventually("the thread parks", || !is_saturated(&metrics));
        assert!(runtime.block_on(runtime.spawn(async move { is_saturated(&metrics) })).unwrap());
    }
}
