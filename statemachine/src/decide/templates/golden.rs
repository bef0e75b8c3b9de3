//! Golden memory snapshots. A template whose sandboxes can be saved starts one instance and saves it. Its other sandboxes
//! are forks of that instance, which is never resumed.

use sandkeeper_vocabulary::nanos::MINUTE;

use crate::command::CreateSandbox;
use crate::context::DecisionContext;
use crate::decide::volumes::MachineCopy;
use crate::draft::{Cause, Draft};
use crate::rejection::Rejection;
use crate::state::NamedTemplate;
use crate::values::ids::SandboxId;

/// How long a pool waits for its snapshot before it boots instances, in nanoseconds.
const POOL_WAIT: i64 = 2 * MINUTE;

impl Draft {
    /// Creates a sandbox from its template's memory snapshot. It boots instead if there is no snapshot, or no capacity on
    /// the agents that can restore it.
    pub(super) fn restore_or_boot(
        &mut self,
        cause: &mut Cause,
        template: &NamedTemplate,
        create: &CreateSandbox,
        context: &mut dyn DecisionContext,
    ) -> Result<SandboxId, Rejection> {
        let state = self.state();
        if let Some(golden) =
            state.golden_instance(template).filter(|golden| state.is_saved_in_store(golden)).cloned()
        {
            self.require_free_name(&create.spec.name)?;
            // An attempt that is rolled back must not use up the record of the request, which the boot below needs.
            let mut own_cause = cause.clone();
            let mut restore = create.clone();
            // It boots rather than wait for one of the agents that can restore it.
            if !self.would_wait_for_quota(create, &golden) {
                restore.wait = None;
                restore.queue = None;
            }
            let restored = self.attempt(|draft| {
                let mounts = draft.copy_volumes(
                    &own_cause,
                    &golden,
                    &create.spec.name,
                    MachineCopy::Memory,
                    context,
                )?;
                draft.add_with_mounts(&mut own_cause, &restore, mounts, context)
            });
            if !matches!(restored, Err(Rejection::NoCapacity(_))) {
                *cause = own_cause;
                return restored;
            }
        }
        self.add_sandbox(cause, create, context)
    }

    /// Whether a pool should not be filled yet, because its memory snapshot is being built.
    pub(super) fn waits_for_snapshot(&self, template: &NamedTemplate) -> bool {
        self.state().golden_instance(template).is_some_and(|golden| {
            !self.state().is_saved_in_store(golden) && self.next_time() < golden.created.plus(POOL_WAIT)
        })
    }
}
