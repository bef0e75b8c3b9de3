//! Reports that ride with the next entry.
//!
//! That a FAST sandbox runs is nothing that its create waits for. An entry of its own would cost every node as much as the next
//! create, and stand in its way. So while callers come one after another such a report waits for the next of them, for a moment.

use std::time::Duration;

use sandkeeper_statemachine::{Command, ReportedState, SandboxId};
use tokio::time::Instant;

use super::Queued;

/// A caller who was answered is back within this time if it has more to ask. No process starts as quickly, so the report about a
/// lone sandbox never waits.
const LINGER: Duration = Duration::from_millis(2);

/// So many are worth an entry of their own.
const MOST: usize = 64;

/// See the module.
#[derive(Default)]
pub(super) struct Lingering {
    reports: Vec<Queued>,
    until: Option<Instant>,
}

impl Lingering {
    /// Commands were answered. What waits already does not wait longer for that.
    pub(super) fn answered(&mut self, now: Instant) {
        if self.reports.is_empty() {
            self.until = Some(now + LINGER);
        }
    }

    /// When what waits is to be decided by itself; None: nothing waits.
    pub(super) fn due(&self) -> Option<Instant> {
        self.until.filter(|_| !self.reports.is_empty())
    }

    /// What is to be decided now that these have come, in the order of their coming; None: they wait too.
    pub(super) fn with(&mut self, commands: Vec<Queued>, now: Instant) -> Option<Vec<Queued>> {
        let waits = self.until.is_some_and(|until| now < until)
            && self.reports.len() + commands.len() < MOST
            && commands.iter().all(|queued| can_wait(&queued.request.command));
        self.reports.extend(commands);
        (!waits).then(|| self.take())
    }

    /// All that waits.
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
        let (agent, incarnation) = ("a".parse().unwrap(), Incarnation::default());
        let command = Command::Report(Report { agent, incarnation, sandbox_id, generation: 1, state });
        let (sender, mut queue) = queue();
        drop(sender.push(Request { actor: Actor::Leader, id: None, command }, Instant::now(), None).unwrap());
        queue.take(1, 1, 1).await.unwrap()
    }

    #[tokio::test]
    async fn what_somebody_waits_for_takes_the_others_along() {
        for (id, state) in [(SandboxId::Strong(Uuid::nil()), RUNS), (FAST, ReportedState::Absent)] {
            let (mut lingering, now) = (Lingering::default(), Instant::now());
            lingering.answered(now);
            assert!(lingering.with(report(FAST, RUNS).await, now).is_none());
            let all = lingering.with(report(id, state).await, now).unwrap();
            assert!(all.iter().map(|queued| can_wait(&queued.request.command)).eq([true, false]));
            assert_eq!(lingering.due(), None);
        }
    }

    #[tokio::test]
    async fn reports_wait_only_right_after_an_answer_and_only_so_many() {
        let (mut lingering, now) = (Lingering::default(), Instant::now());
        assert!(lingering.with(report(FAST, RUNS).await, now).is_some());
        lingering.answered(now);
        assert!(lingering.with(report(FAST, RUNS).await, now + LINGER).is_some());
        for _ in 1..MOST {
            assert!(lingering.with(report(FAST, RUNS).await, now).is_none());
        }
        lingering.answered(now + LINGER / 2);
        assert_eq!(lingering.due(), Some(now + LINGER));
        assert_eq!(lingering.with(report(FAST, RUNS).await, now).unwrap().len(), MOST);
    }
}
