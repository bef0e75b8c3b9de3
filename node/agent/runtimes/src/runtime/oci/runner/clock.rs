//! The time that a run has lost to other work on the host. It does not count towards the wall-clock limit.
//!
//! A run is either active or asleep. The active time for which it got no CPU time is lost. A run also loses the time
//! that its peer in an interactive case has lost, as far as it has slept.

use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_agent_shim::runner::protocol::Report;

/// The active time that one run has lost. It is `None` until the run has started.
#[derive(Default)]
pub struct Delay(Mutex<Option<Duration>>);

impl Delay {
    pub fn get(&self) -> Option<Duration> {
        *self.0.lock()
    }
}

/// The clock of one run.
#[derive(Default)]
pub struct Clock<'a> {
    /// Its own delay, and that of its peer.
    shared: Option<[&'a Delay; 2]>,
    /// How long it has run before its peer started.
    head_start: Duration,
}

impl<'a> Clock<'a> {
    pub fn with_peer(own: &'a Delay, peer: &'a Delay) -> Self {
        Self { shared: Some([own, peer]), head_start: Duration::ZERO }
    }

    /// The time lost so far. Throttling by the sandbox's own limit `cpu_millis` is no loss.
    pub(super) fn lost(&mut self, report: &Report, cpu_millis: u64) -> Duration {
        let share = if (1..1_000).contains(&cpu_millis) { cpu_millis as u32 } else { 1_000 };
        let delay = report.active_time.saturating_sub(report.cpu_time * 1_000 / share);
        let Some([own, peer]) = self.shared else { return delay };
        *own.0.lock() = Some(delay);
        if peer.get().is_none() {
            self.head_start = report.wall_time;
        }
        let asleep = report.wall_time.saturating_sub(report.active_time);
        delay + asleep.min(self.head_start + peer.get().unwrap_or_default())
    }
}
