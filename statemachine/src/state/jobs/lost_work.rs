//! Jobs and builds that wait for their lost agent to return.

use sandkeeper_vocabulary::nanos::MINUTE;

use crate::state::{Sandbox, State};
use crate::values::ids::Timestamp;

/// How long they wait, in nanoseconds. It covers a slow restart of the agent, or a short partition.
const LOST_WORK_TIMEOUT: i64 = 2 * MINUTE;

impl State {
    /// When the job or build of a LOST sandbox fails. None: its agent is back, and is about to report.
    pub(crate) fn lost_work_deadline(&self, sandbox: &Sandbox) -> Option<Timestamp> {
        Some(self.agent(sandbox.holder()?)?.lost_since?.plus(LOST_WORK_TIMEOUT))
    }

    /// The sandboxes of the unfinished jobs and builds on lost agents, with their deadlines.
    pub(crate) fn lost_work(&self) -> impl Iterator<Item = (&Sandbox, Timestamp)> {
        self.lost_work
            .iter()
            .filter(|id| self.job(id).is_some_and(|job| job.input().is_some()) || self.build_in(id).is_some())
            .map(|id| self.indexed_sandbox(id))
            .filter_map(|sandbox| Some((sandbox, self.lost_work_deadline(sandbox)?)))
    }
}
