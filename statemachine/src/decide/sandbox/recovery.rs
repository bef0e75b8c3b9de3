//! Reschedules AUTO_RECREATE sandboxes that are down.
//!
//! Two generations never run at once. A LOST sandbox is given up only after its agent has been silent for longer than
//! the lease known to be in force ([`crate::state::Status::lease`]). The leader measures that time and then issues
//! `RecoverSandbox`. `docs/concepts/guarantees.md` explains why this proves that the sandbox has stopped.

use sandkeeper_vocabulary::nanos::SECOND;

use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::placement::{Preference, place};
use crate::spec::FailurePolicy;
use crate::state::{Phase, Sandbox};
use crate::values::ids::{AgentId, Generation, SandboxId};

impl Draft {
    pub(in crate::decide) fn recover_sandbox(
        &mut self,
        cause: &mut Cause,
        id: &SandboxId,
        generation: Generation,
        context: &mut dyn DecisionContext,
    ) -> Outcome {
        let Some(sandbox) = self.state().sandbox(id).cloned() else { return Outcome::Done };
        let status = &sandbox.status;
        // The sandbox may have changed since the leader checked. After a restore, it may also be running elsewhere.
        let changed = status.generation != generation || !status.is_recoverable();
        if changed || self.state().is_held_back(&sandbox) {
            return Outcome::Done;
        }
        match (status.phase, sandbox.holder(), status.lease) {
            (Phase::Lost, Some(agent), Some(seconds)) => {
                if !self.state().is_lost(agent) {
                    return Outcome::Done;
                }
                let reason = format!("agent {agent} is lost and the {seconds} s lease has expired");
                // Housekeeping gives it up, unless the sandbox has to wait for that agent anyway.
                self.keep_layer_if_wanted(cause, &sandbox);
                self.push_sandbox(cause, &sandbox, EventKind::AllocationReleased { generation }, reason);
                self.abandon_agent(cause, &sandbox, agent);
            }
            (Phase::Failed, _, _) if status.held.is_empty() => {
                let reason = format!("recreated: {}", status.reason);
                self.push_sandbox(cause, &sandbox, EventKind::SandboxReset, reason);
            }
            _ => return Outcome::Done,
        }
        self.place_again(cause, &sandbox, None, context);
        Outcome::Done
    }

    /// Frees PENDING AUTO_RECREATE sandboxes whose volumes are pinned to an agent that has been lost for their recovery
    /// timeout. They hold no generation, so no lease has to expire. Returns how many events it added, about `limit`.
    pub(in crate::decide) fn recover_pinned(&mut self, limit: usize) -> usize {
        let state = self.state();
        let now = self.next_time();
        let before = self.len();
        let lost_agent = |sandbox: &Sandbox| {
            let timeout = i64::from(sandbox.status.recovery_timeout_seconds) * SECOND;
            let due = |agent: &&AgentId| {
                let since = state.agent(agent).and_then(|agent| agent.lost_since);
                since.is_some_and(|since| since.plus(timeout) <= now)
                    && state.volume_without_fallback(sandbox, agent).is_none()
            };
            state.volumes_of(sandbox).filter_map(|volume| volume.pinned_to()).find(due).cloned()
        };
        let stranded: Vec<(Sandbox, AgentId)> = state
            .pending_with_pins()
            .filter(|sandbox| sandbox.status.failure_policy == FailurePolicy::AutoRecreate)
            .filter(|sandbox| sandbox.status.held.is_empty() && state.unconfirmed_restore().is_none())
            .filter_map(|sandbox| Some((sandbox.clone(), lost_agent(sandbox)?)))
            .collect();
        if stranded.is_empty() {
            return 0;
        }
        let paused = state.recovery_paused();
        for (sandbox, agent) in stranded.iter().filter(|(_, agent)| !paused.contains(agent)) {
            if self.len() - before >= limit {
                break;
            }
            self.abandon_agent(&mut Cause::leader(), sandbox, agent);
        }
        self.len() - before
    }

    /// Allocates a requeued sandbox at once if it is the head of its shape's queue. Prefers an agent other than
    /// `avoid`.
    pub(in crate::decide) fn place_again(
        &mut self,
        cause: &mut Cause,
        sandbox: &Sandbox,
        avoid: Option<&AgentId>,
        context: &mut dyn DecisionContext,
    ) {
        // The decision may have changed what it needs of an agent.
        let Some(sandbox) = self.state().sandbox(&sandbox.id).cloned() else { return };
        let shape = self.state().shape_of(&sandbox.spec);
        if sandbox.status.quota_need().is_some() || self.state().queue_length(&shape) != 1 {
            return;
        }
        let preferred = Preference::for_queued(context, &sandbox.spec.template);
        let elsewhere = avoid.and_then(|avoid| place(self.state(), &shape, preferred, Some(avoid)));
        let found = elsewhere.or_else(|| place(self.state(), &shape, preferred, None));
        if let Some(agent) = found.map(|agent| agent.spec.agent_id.clone()) {
            self.allocate(cause, &sandbox.id, agent, "");
        }
    }
}
