//! Delays some reports briefly, so that they share the next entry.
//!
//! A FAST create does not wait for RUNNING. An entry for that report alone would cost every node as much as the next create, and
//! delay it. So while clients send commands back to back, the report waits for the next command.

use std::time::Duration;

use sandkeeper_statemachine::{Command, ReportedState, SandboxId};
use tokio::time::Instant;

use super::Queued;

/// A client with more to send is back within this time, or on slow machines within the time of a commit.
const DELAY: Duration = Duration::from_millis(2);
const LONGEST_DELAY: Duration = Duration::from_millis(8);

/// This many reports get an entry of their own.
const MAX_DELAYED: usize = 64;

/// The delayed reports.
#[derive(Default)]
pub(super) struct BatchingDelay {
    reports: Vec<Queued>,
    until: Option<Instant>,
}

impl BatchingDelay {
    /// Notes that responses were sent. This does not extend the delay of reports that already wait.
    pub(super) fn responded(&mut self, now: Instant, commit_time: Duration) {
        if self.reports.is_empty() {
            self.until = Some(now + commit_time.clamp(DELAY, LONGEST_DELAY));
        }
    }

    /// When the delayed reports must be decided. `None` if there are none.
    pub(super) fn due(&self) -> Option<Instant> {
        self.until.filter(|_| !self.reports.is_empty())
    }

    /// The commands to decide, in arrival order. `None` if the new ones are delayed too.
    pub(super) fn with(&mut self, commands: Vec<Queued>, now: Instant) -> Option<Vec<Queued>> {
        let waits = self.until.is_some_and(|until| now < until)
            && self.reports.len() + commands.len() < MAX_DELAYED
            && commands.iter().all(|queued| can_wait(&queued.request.command));
        self.reports.extend(commands);
        (!waits).then(|| self.take())
    }

    /// Takes all delayed reports.
    pub(super) fn take(&mut self) -> Vec<Queued> {
        std::mem::take(&mut self.reports)
    }
}

fn can_wait(command: &Command) -> bool {
    let Command::Report(report) = command else { return false };
    matches!((&report.sandbox_id, &report.state), (SandboxId::Fast(_), ReportedState::Running { .. }))
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Actor, Incarnation, Report, Request};
    use uuid::Uuid;

    use super::*;
    use crate::decider::queue;

    const FAST: SandboxId = SandboxId::Fast([0; 16]);
    const RUNS: ReportedState = ReportedState::Running { endpoints: Vec::new(), lease_revision: 0 };

    async fn report(sandbox_id: SandboxId, state: ReportedState) -> Vec<Queued> {
        let agent = "a".parse().unwrap();
        let incarnation = Incarnation::default();
        let command = Command::Report(Report { agent, incarnation, sandbox_id, generation: 1, state });
        let (sender, mut queue) = queue();
        drop(sender.push(Request { actor: Actor::Leader, id: None, command }, Instant::now(), None).unwrap());
        queue.take(1, 1, 1).await.unwrap()
    }

    #[tokio::test]
    async fn an_urgent_report_flushes_delayed_reports() {
        for (id, state) in [(SandboxId::Strong(Uuid::nil()), RUNS), (FAST, ReportedState::Absent)] {
            let mut batching_delay = BatchingDelay::default();
            let now = Instant::now();
            batching_delay.responded(now, Duration::ZERO);
            assert!(batching_delay.with(report(FAST, RUNS).await, now).is_none());
            let all = batching_delay.with(report(id, state).await, now).unwrap();
            assert!(all.iter().map(|queued| can_wait(&queued.request.command)).eq([true, false]));
            assert_eq!(batching_delay.due(), None);
        }
    }

    #[tokio::test]
    async fn the_delay_follows_slow_commits_up_to_a_limit() {
        for (commit_time, delay) in [(2 * DELAY, 2 * DELAY), (Duration::from_secs(1), LONGEST_DELAY)] {
            let mut batching_delay = BatchingDelay::default();
            let now = Instant::now();
            batching_delay.responded(now, commit_time);
            assert!(batching_delay.with(report(FAST, RUNS).await, now).is_none());
            assert_eq!(batching_delay.due(), Some(now + delay));
        }
    }

    #[tokio::test]
    async fn a_bounded_number_of_reports_is_delayed_after_a_response() {
        let mut batching_delay = BatchingDelay::default();
        let now = Instant::now();
        assert!(batching_delay.with(report(FAST, RUNS).await, now).is_some());
        batching_delay.responded(now, Duration::ZERO);
        assert!(batching_delay.with(report(FAST, RUNS).await, now + DELAY).is_some());
        for _ in 1..MAX_DELAYED {
            assert!(batching_delay.with(report(FAST, RUNS).await, now).is_none());
        }
        batching_delay.responded(now + DELAY / 2, Duration::ZERO);
        assert_eq!(batching_delay.due(), Some(now + DELAY));
        assert_eq!(batching_delay.with(report(FAST, RUNS).await, now).unwrap().len(), MAX_DELAYED);
    }
}
