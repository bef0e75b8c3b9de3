//! Allocates agents to sandboxes, either at once or from the wait queues.
//!
//! A waiting sandbox fits on no agent until some agent's free capacity grows. A decision that frees capacity therefore
//! offers only that agent to the waiting sandboxes of its pool, in the same entry.

use std::collections::BTreeSet;

use sandkeeper_vocabulary::nanos::MILLISECOND;

use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::limits::{MAX_HOUSEKEEPING_EVENTS, MAX_PLACEMENT_CHECKS};
use crate::placement::{
    Preference, connect, connectable, fits_when_empty, place, place_on, shortage_when_empty,
};
use crate::rejection::Rejection;
use crate::spec::SandboxSpec;
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, Phase, Sandbox};
use crate::status::wait::Wait;
use crate::values::allotment::Allotment;
use crate::values::ids::{AgentId, Generation, Label, Revision, SandboxId};

/// How often the first queue rotates if one pass cannot check all queues, in nanoseconds.
const HOUSEKEEPING_TURN: i64 = 100 * MILLISECOND;

/// The event that allocates a generation to `agent`. `after` is the preceding revision.
pub(in crate::decide) fn allocated(
    agent: &Agent,
    spec: &SandboxSpec,
    shape: &Shape,
    generation: Generation,
    after: Revision,
) -> EventKind {
    let mode = connectable(agent, shape).expect("placement chooses only agents that can provide the network");
    let devices =
        agent.choose_devices(shape.devices()).expect("placement chooses only agents with the devices");
    EventKind::SandboxAllocated {
        generation,
        allotment: Allotment { reservation: agent.spec.reservation_for(shape), devices }.stored(),
        connection: connect(agent, mode, &spec.template.ports, &spec.template.network, after),
    }
}

impl Draft {
    /// Allocates the next generation of a PENDING sandbox to `agent`.
    pub(in crate::decide) fn allocate(
        &mut self,
        cause: &mut Cause,
        id: &SandboxId,
        agent: AgentId,
        reason: &str,
    ) {
        let sandbox =
            self.state().sandbox(id).expect("a sandbox that is being placed is in the state").clone();
        let generation = sandbox.status.generation + 1;
        if sandbox.spec.template.layer.as_ref().is_some_and(|layer| layer.agent != agent) {
            self.set_layer(cause, &sandbox, None, "it continues from the volume store");
        }
        let record = self.state().agent(&agent).expect("placement chooses only agents that are in the state");
        let shape = self.state().shape_of(&sandbox.spec);
        let kind = allocated(record, &sandbox.spec, &shape, generation, self.state().revision());
        self.push_about(cause, &sandbox, Some(agent), kind, reason);
    }

    /// Offers the agents whose free capacity has grown since revision `since` to the waiting sandboxes.
    pub(in crate::decide) fn allocate_freed(
        &mut self,
        freed: &BTreeSet<AgentId>,
        since: Revision,
        context: &mut dyn DecisionContext,
    ) {
        let pools = freed.iter().filter_map(|id| Some(self.state().agent(id)?.spec.pool.clone())).collect();
        self.hold_freed(freed, &pools, context);
        self.allocate_waiting(&pools, 0, |draft, sandbox| {
            // A sandbox that an agent has just refused is not offered to it again until the next housekeeping.
            let refused = sandbox.status.refusals > 0 && sandbox.status.queued > since;
            let refused_by = sandbox.status.agent.as_ref().filter(|_| refused);
            let mut preferred = Preference::for_queued(context, &sandbox.spec.template);
            // A sandbox that restarts gets back what its previous generation has just released.
            if sandbox.status.ever_ran && sandbox.status.revision > since && sandbox.status.undo().is_none() {
                preferred.constraints = preferred.constraints.without_holds();
            }
            place_on(draft.state(), freed, &draft.state().shape_of(&sandbox.spec), preferred, refused_by)
                .map(|agent| agent.spec.agent_id.clone())
        });
    }

    /// Offers all agents to sandboxes that their quota has just admitted. Housekeeping continues after the first that fits nowhere.
    pub(in crate::decide) fn allocate_admitted(
        &mut self,
        admitted: &[SandboxId],
        context: &dyn DecisionContext,
    ) {
        for id in admitted {
            let Some(sandbox) = self.state().sandbox(id).filter(|now| now.status.phase == Phase::Pending)
            else {
                continue;
            };
            let shape = self.state().shape_of(&sandbox.spec);
            let preferred = Preference::for_queued(context, &sandbox.spec.template);
            let Some(agent) = place(self.state(), &shape, preferred, None) else {
                return;
            };
            let agent = agent.spec.agent_id.clone();
            self.allocate(&mut Cause::leader(), id, agent, "");
        }
    }

    /// Fails if no agent could ever take the shape. A pool without agents may be about to get some.
    pub(in crate::decide) fn require_suitable_agent(&self, shape: &Shape) -> Result<(), Rejection> {
        let state = self.state();
        let suits = |agent: &Agent| agent.spec.pool == shape.pool && fits_when_empty(state, agent, shape);
        if state.pool(&shape.pool).agents == 0 || state.agents().any(suits) {
            return Ok(());
        }
        Err(Rejection::NoCapacity(shortage_when_empty(state, shape)))
    }

    /// Ends the wait of a sandbox that has got no capacity, quota or confirmation in time.
    pub(in crate::decide) fn end_wait(&mut self, cause: &mut Cause, sandbox: &Sandbox) {
        let status = &sandbox.status;
        let restored = self.state().cluster().and_then(|cluster| cluster.restored);
        if status.phase == Phase::Pending {
            let what = if status.quota_need().is_some() { "quota" } else { "capacity" };
            let reason = format!("waited too long for {what}; {}", status.reason);
            let is_undone = self.undo_start(cause, sandbox, &reason);
            if !is_undone {
                self.fail(cause, sandbox, None, None, &reason);
            }
        } else if restored.is_some_and(|restored| sandbox.created < restored.time) {
            // It may have been confirmed after the backup.
            let kind = EventKind::SandboxQueued { wait: Wait::default(), until: None };
            self.push_sandbox(cause, sandbox, kind, &status.reason);
        } else {
            self.terminate(cause, sandbox, Some(0), "it had to wait, and its caller has not confirmed it");
        }
    }

    /// Offers all agents to the waiting sandboxes, including those that were refused or exceeded a command's budget.
    pub(in crate::decide) fn allocate_remaining(&mut self, context: &mut dyn DecisionContext) {
        let mut checks = MAX_PLACEMENT_CHECKS;
        let pools = self.state().waiting_pools();
        let mut heads = 0;
        let mut needed_checks = 0;
        for pool in &pools {
            let queues = self.state().queue_heads(pool).count();
            heads += queues;
            needed_checks += queues * self.state().ready_count(pool);
        }
        // If one pass cannot check all queues, rotate, because the first ones may fit nowhere.
        let turn = if needed_checks <= checks { 0 } else { self.next_time().0 / HOUSEKEEPING_TURN };
        let passed_over = usize::try_from(turn).unwrap_or(0) % heads.max(1);
        self.allocate_waiting(&pools, passed_over, |draft, sandbox| {
            checks = checks.checked_sub(draft.state().ready_count(&sandbox.spec.template.pool))?;
            let preferred =
                Preference::for_queued(context, &sandbox.spec.template).after(sandbox.status.refusals);
            place(draft.state(), &draft.state().shape_of(&sandbox.spec), preferred, None)
                .map(|agent| agent.spec.agent_id.clone())
        });
    }

    /// Allocates a bounded number of waiting sandboxes. Namespaces take turns, and each is served in order. The first
    /// `passed_over` queues are skipped. Free capacity only shrinks meanwhile, so a shape that does not fit is not tried
    /// again.
    fn allocate_waiting(
        &mut self,
        pools: &BTreeSet<Label>,
        passed_over: usize,
        mut choose: impl FnMut(&Self, &Sandbox) -> Option<AgentId>,
    ) {
        let heads: BTreeSet<_> = pools.iter().flat_map(|pool| self.state().queue_heads(pool)).collect();
        let mut heads: BTreeSet<_> = heads.into_iter().skip(passed_over).collect();
        let mut left = MAX_HOUSEKEEPING_EVENTS;
        while left > 0
            && let Some(head) = heads.pop_first()
        {
            let sandbox = self.state().sandbox(&head.id).expect("queued sandboxes are in the state").clone();
            // An allocation pins the volumes, which changes the key.
            let queue = self.state().queue_key(self.state().shape_of(&sandbox.spec));
            if self.state().has_kept_turn(&head, &sandbox.spec) {
                let Some(agent) = choose(self, &sandbox) else { continue };
                self.allocate(&mut Cause::leader(), &head.id, agent, "");
                left = left.saturating_sub(sandbox.event_weight());
            }
            heads.extend(self.state().queue_head(&queue));
        }
    }
}
