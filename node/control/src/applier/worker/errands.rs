//! What a worker waits for beside its agent: decisions, quorums, its turn.

use std::collections::BTreeSet;

use futures::{FutureExt as _, StreamExt as _};
use sandkeeper_statemachine::SandboxId;
use tokio::sync::OwnedSemaphorePermit;
use tracing::debug;

use super::sending::MAX_REPORTS;
use super::{Verdict, Worker};
use crate::commands::SubmitError;
use crate::raft::replica::Replica;

/// So many that have ended are taken at once: few enough for a look at the state where it stands.
const AT_ONCE: usize = super::FEW / 4;

/// What came of an errand.
pub(super) enum Finished {
    Registered(Result<(), SubmitError>),
    /// Whether the report about this sandbox was decided.
    Reported(SandboxId, bool),
    /// Whether a quorum has confirmed this leader after the heartbeat of this number.
    Confirmed(u64, bool),
    Turn(OwnedSemaphorePermit),
}

impl Worker {
    pub(super) fn begin_errand(&self, errand: impl Future<Output = Finished> + Send + 'static) {
        self.errands.push(errand.boxed());
    }

    /// Waits for an errand to end, and takes others that have: reports are decided by the dozen. Never ends while there is none. Safe to
    /// cancel.
    pub(crate) async fn errand(&mut self, replica: &Replica) -> Verdict {
        let Some(all) = self.errands.by_ref().ready_chunks(AT_ONCE).next().await else {
            return std::future::pending().await;
        };
        let mut ids = BTreeSet::new();
        for finished in all {
            match finished {
                Finished::Registered(result) => {
                    self.registering = false;
                    match result {
                        Ok(()) => self.look_after(replica),
                        Err(SubmitError::Rejected(rejection)) => {
                            return Verdict::Refused(format!("the registration was refused: {rejection}"));
                        }
                        Err(error) => {
                            debug!(agent = %self.session.spec.agent_id, %error, "not registered yet")
                        }
                    }
                }
                Finished::Turn(permit) => self.begin_turn(permit, replica),
                Finished::Confirmed(number, by_quorum) => self.confirmed(number, by_quorum, replica),
                Finished::Reported(id, decided) => {
                    self.reporting.remove(&id);
                    if decided { &mut ids } else { &mut self.undecided }.insert(id);
                }
            }
        }
        if self.errands.len() <= MAX_REPORTS / 2 {
            ids.append(&mut self.wants_report);
        }
        if !ids.is_empty() {
            self.with_state(replica, ids.len(), |worker, state| worker.reconcile(state, ids));
        }
        Verdict::Fine
    }
}
