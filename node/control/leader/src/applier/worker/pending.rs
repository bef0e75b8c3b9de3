//! A worker's pending tasks: decisions, quorum confirmations and its turn.

use std::collections::BTreeSet;

use futures::{FutureExt as _, StreamExt as _};
use sandkeeper_control_consensus::raft::LeaderTerm;
use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_statemachine::SandboxId;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tracing::debug;
use uuid::Uuid;

use super::{Verdict, Worker};
use crate::commands::SubmitError;

/// The most reports of one agent that are in flight to the decider.
pub(super) const MAX_REPORTS: usize = 512;

/// The most finished tasks that are handled at once: few enough to read the state in place.
const FINISHED_AT_ONCE: usize = super::MAX_IN_PLACE / 4;

/// The result of a pending task.
pub(super) enum Finished {
    Registered(Result<(), SubmitError>),
    /// Whether the report about this sandbox was decided.
    Reported(SandboxId, bool),
    /// Whether a quorum has confirmed this leader after the heartbeat of this number.
    Confirmed(u64, bool),
    Turn(OwnedSemaphorePermit),
    /// A turn for the backlog.
    ReportTurn(OwnedSemaphorePermit),
    /// Whether the command about this volume or copy was decided.
    Proposed(Uuid, bool),
    /// The attempt to store the authority with a new key has ended.
    Resealed,
    /// Whether the report of pressure was decided.
    PressureReported(bool),
}

impl Worker {
    pub(super) fn begin_task(&self, task: impl Future<Output = Finished> + Send + 'static) {
        self.pending.push(task.boxed());
    }

    /// Waits for a task to finish, and handles it with any others that have. Stays pending while there is no task. Cancel safe.
    pub async fn next_finished(
        &mut self,
        replica: &Replica,
        leads: &watch::Receiver<Option<LeaderTerm>>,
    ) -> Verdict {
        let Some(batch) = self.pending.by_ref().ready_chunks(FINISHED_AT_ONCE).next().await else {
            return std::future::pending().await;
        };
        if !self.leads(leads) {
            return Verdict::Fine;
        }
        let mut ids = BTreeSet::new();
        let mut proposed = false;
        for finished in batch {
            match finished {
                Finished::Registered(result) => {
                    self.registering = false;
                    match result {
                        Ok(()) => self.maintain(replica),
                        Err(SubmitError::Rejected(rejection)) => {
                            return Verdict::Refused(format!("the registration was refused: {rejection}"));
                        }
                        Err(error) => {
                            debug!(agent = %self.session.spec.agent_id, %error, "agent not registered yet")
                        }
                    }
                }
                Finished::Resealed => self.resealing = false,
                Finished::PressureReported(decided) => {
                    self.reporting_pressure = false;
                    // It may have changed meanwhile. After a failure, the next heartbeat tries again.
                    if decided {
                        self.maintain(replica);
                    }
                }
                Finished::Turn(permit) => self.begin_turn(permit, replica),
                Finished::ReportTurn(permit) => self.begin_report_turn(permit, replica),
                Finished::Confirmed(number, by_quorum) => self.confirmed(number, by_quorum, replica),
                Finished::Proposed(id, decided) => {
                    self.proposed(id, decided);
                    proposed = true;
                }
                Finished::Reported(id, decided) => {
                    self.reporting.remove(&id);
                    if decided {
                        ids.insert(id);
                    } else {
                        self.undecided.insert(id);
                    }
                }
            }
        }
        if proposed {
            self.sync_volumes_now(replica);
        }
        if self.pending.len() <= MAX_REPORTS / 2 {
            ids.append(&mut self.wants_report);
        }
        if !ids.is_empty() {
            self.with_state(replica, ids.len(), |worker, state| worker.reconcile(state, ids));
        }
        Verdict::Fine
    }
}
