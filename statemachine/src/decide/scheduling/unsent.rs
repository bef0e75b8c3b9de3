//! Moves allocations that never reached their agent, because it was disconnected.
//!
//! Such a generation has never run, so the next one may start at once, even for a job.

use std::collections::BTreeSet;

use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::limits::MAX_HOUSEKEEPING_EVENTS;
use crate::placement::{Constraints, Preference, place, responsive_agent_suits};
use crate::state::{Phase, Sandbox, Volume};
use crate::values::ids::{AgentId, Generation, SandboxId};

impl Draft {
    /// Moves a bounded number of the allocations. The leader repeats the command for the others.
    pub(in crate::decide) fn move_unsent(
        &mut self,
        cause: &mut Cause,
        agent: &AgentId,
        allocations: &[(SandboxId, Generation)],
        context: &mut dyn DecisionContext,
    ) -> Outcome {
        let end = self.len() + MAX_HOUSEKEEPING_EVENTS;
        let reason = format!("agent {agent} disconnected before it was asked to start it");
        // Free capacity only shrinks meanwhile, and each search may scan the whole pool.
        let mut without_place = BTreeSet::new();
        for (id, generation) in allocations {
            if self.len() >= end || self.is_full() {
                break;
            }
            let sandbox = self.state().sandbox(id).filter(|it| self.is_movable(it, agent, *generation));
            let Some(sandbox) = sandbox.cloned() else { continue };
            let shape = self.state().shape_of(&sandbox.spec);
            let kind = (shape.clone(), can_wait(&sandbox));
            if without_place.contains(&kind) {
                continue;
            }
            if !self.has_place_elsewhere(&sandbox, agent, context) {
                without_place.insert(kind);
                continue;
            }
            let released = EventKind::AllocationReleased { generation: *generation };
            self.push_sandbox(cause, &sandbox, released, &reason);
            self.unpin_unused(cause, &sandbox, &reason);
            // It had reached the head of its queue, so it overtakes nobody.
            let preferred = Preference::for_queued(context, &sandbox.spec.template);
            if let Some(found) = place(self.state(), &shape, preferred, Some(agent)) {
                let found = found.spec.agent_id.clone();
                self.allocate(cause, id, found, "");
            }
        }
        Outcome::Done
    }

    /// Whether only this generation ties the sandbox to the agent.
    fn is_movable(&self, sandbox: &Sandbox, agent: &AgentId, generation: Generation) -> bool {
        let status = &sandbox.status;
        let is_only_allocation =
            matches!(&status.held[..], [held] if held.agent == *agent && held.generation == generation);
        status.phase == Phase::Allocated
            && status.generation == generation
            && is_only_allocation
            && self.state().volumes_of(sandbox).all(Volume::has_unused_pin)
    }

    /// Whether a responsive agent has capacity for the sandbox, or is worth waiting for.
    fn has_place_elsewhere(&self, sandbox: &Sandbox, agent: &AgentId, context: &dyn DecisionContext) -> bool {
        let state = self.state();
        let shape = self.state().shape_of(&sandbox.spec);
        let constraints = Constraints::new(context).for_move(state, sandbox);
        let preferred = Preference { constraints, ..Preference::for_queued(context, &sandbox.spec.template) };
        let found = place(state, &shape, preferred, Some(agent));
        found.is_some_and(|found| context.is_responsive(&found.spec.agent_id))
            || (can_wait(sandbox) && responsive_agent_suits(state, &shape, constraints))
    }
}

/// Whether its caller has agreed to a queue. A sandbox that has run always waits for its next allocation.
fn can_wait(sandbox: &Sandbox) -> bool {
    sandbox.status.wait_until.is_some() || sandbox.status.ever_ran
}
