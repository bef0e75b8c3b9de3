//! Allocates agents to sandboxes, either at once or from the wait queues.
//!
//! A waiting sandbox fits on no agent until some agent's free capacity grows. A decision that frees capacity therefore
//! offers only that agent to the waiting sandboxes of its pool, in the same entry.

use std::collections::BTreeSet;

use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::ids::{AgentId, Generation, Label, Revision, SandboxId};
use crate::limits::{MAX_HOUSEKEEPING_EVENTS, MAX_PLACEMENT_CHECKS};
use crate::placement::{Preference, connect, connectable, place, place_on};
use crate::spec::SandboxSpec;
use crate::state::{Agent, Sandbox};

/// How often the first queue rotates if one pass cannot check all queues, in nanoseconds.
const HOUSEKEEPING_TURN: i64 = 100_000_000;

/// The event that allocates a generation to `agent`. `after` is the preceding revision.
pub(super) fn allocated(
    agent: &Agent,
    spec: &SandboxSpec,
    generation: Generation,
    after: Revision,
) -> EventKind {
    let mode = connectable(agent, &spec.template.shape())
        .expect("placement chooses only agents that can provide the network");
    EventKind::SandboxAllocated {
        generation,
        connection: connect(agent, mode, &spec.template.ports, &spec.template.network, after),
    }
}

impl Draft {
    /// Allocates the next generation of a PENDING sandbox to `agent`.
    pub(super) fn allocate(&mut self, cause: &mut Cause, id: &SandboxId, agent: AgentId, reason: &str) {
        let sandbox =
            self.state().sandbox(id).expect("a sandbox that is being placed is in the state").clone();
        let generation = sandbox.status.generation + 1;
        let record = self.state().agent(&agent).expect("placement chooses only agents that are in the state");
        let kind = allocated(record, &sandbox.spec, generation, self.state().revision());
        self.push_about(cause, &sandbox, Some(agent), kind, reason);
    }

    /// Offers the agents whose free capacity has grown since revision `since` to the waiting sandboxes.
    pub(super) fn allocate_freed(
        &mut self,
        freed: &BTreeSet<AgentId>,
        since: Revision,
        context: &mut dyn DecisionContext,
    ) {
        let pools = freed.iter().filter_map(|id| Some(self.state().agent(id)?.spec.pool.clone())).collect();
        self.allocate_waiting(&pools, 0, |draft, sandbox| {
            // A sandbox that an agent has just refused is not offered to it again until the next housekeeping.
            let refused = sandbox.status.refusals > 0 && sandbox.status.queued > since;
            let refused_by = sandbox.status.agent.as_ref().filter(|_| refused);
            let preferred = Preference::of(context, &sandbox.spec.template);
            place_on(draft.state(), freed, &sandbox.spec.template.shape(), preferred, refused_by)
                .map(|agent| agent.spec.agent_id.clone())
        });
    }

    /// Offers all agents to the waiting sandboxes, including those that were refused or exceeded a command's budget.
    pub(super) fn allocate_left_over(&mut self, context: &mut dyn DecisionContext) {
        let mut checks = MAX_PLACEMENT_CHECKS;
        let pools = self.state().waiting_pools();
        let (heads, all) = pools.iter().fold((0, 0), |(heads, all), pool| {
            let of_pool = self.state().queue_heads(pool).count();
            (heads + of_pool, all + of_pool * self.state().ready_count(pool))
        });
        // If one pass cannot check all queues, rotate, because the first ones may fit nowhere.
        let turn = if all <= checks { 0 } else { self.next_time().0 / HOUSEKEEPING_TURN };
        let passed_over = usize::try_from(turn).unwrap_or(0) % heads.max(1);
        self.allocate_waiting(&pools, passed_over, |draft, sandbox| {
            checks = checks.checked_sub(draft.state().ready_count(&sandbox.spec.template.pool))?;
            let preferred = Preference::of(context, &sandbox.spec.template).after(sandbox.status.refusals);
            place(draft.state(), &sandbox.spec.template.shape(), preferred, None)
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
        while let Some(head) = heads.pop_first().filter(|_| left > 0) {
            let sandbox = self.state().sandbox(&head.id).expect("queued sandboxes are in the state").clone();
            // An allocation pins the volumes, which changes the key.
            let queue = self.state().queue_key(sandbox.spec.template.shape());
            if self.state().has_kept_turn(&head, &sandbox.spec) {
                let Some(agent) = choose(self, &sandbox) else { continue };
                self.allocate(&mut Cause::leader(), &head.id, agent, "");
                left = left.saturating_sub(sandbox.event_weight());
            }
            heads.extend(self.state().queue_head(&queue));
        }
    }
}
