//! Giving agents to sandboxes: at once, or when those that wait can have them.
//!
//! A sandbox that waits fits on no agent (else it would not wait), until an agent's room grows. So whatever makes room
//! offers that agent, and no other, to those that wait in its pool, in the same entry.

use std::collections::BTreeSet;

use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::ids::{AgentId, Generation, Label, Revision, SandboxId};
use crate::limits::{MAX_HOUSEKEEPING_EVENTS, MAX_PLACEMENT_CHECKS};
use crate::placement::{Preference, connect, connectable, place, place_on};
use crate::spec::SandboxSpec;
use crate::state::{Agent, Sandbox};

/// So often others that wait are asked first, if one look can't ask all. Nanoseconds.
const HOUSEKEEPING_TURN: i64 = 100_000_000;

/// The event by which `agent` holds a generation. `after`: the revision before it.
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
    /// The next generation of a PENDING sandbox goes to `agent`.
    pub(super) fn allocate(&mut self, cause: &mut Cause, id: &SandboxId, agent: AgentId, reason: &str) {
        let sandbox =
            self.state().sandbox(id).expect("a sandbox that is being placed is in the state").clone();
        let generation = sandbox.status.generation + 1;
        let record = self.state().agent(&agent).expect("placement chooses only agents that are in the state");
        let kind = allocated(record, &sandbox.spec, generation, self.state().revision());
        self.push_about(cause, &sandbox, Some(agent), kind, reason);
    }

    /// Offers the agents whose room has grown since revision `since` to those that wait.
    pub(super) fn allocate_freed(
        &mut self,
        freed: &BTreeSet<AgentId>,
        since: Revision,
        context: &mut dyn DecisionContext,
    ) {
        let pools = freed.iter().filter_map(|id| Some(self.state().agent(id)?.spec.pool.clone())).collect();
        self.allocate_waiting(&pools, 0, |draft, sandbox| {
            // What an agent has just refused is not offered to it again at once, but by the next housekeeping.
            let refused = sandbox.status.refusals > 0 && sandbox.status.queued > since;
            let refused_by = sandbox.status.agent.as_ref().filter(|_| refused);
            let preferred = Preference::of(context, &sandbox.spec.template.image);
            place_on(draft.state(), freed, &sandbox.spec.template.shape(), preferred, refused_by)
                .map(|agent| agent.spec.agent_id.clone())
        });
    }

    /// Offers all agents to those that wait: what one command was too small for, and what was refused before.
    pub(super) fn allocate_left_over(&mut self, context: &mut dyn DecisionContext) {
        let mut checks = MAX_PLACEMENT_CHECKS;
        let pools = self.state().waiting_pools();
        let (heads, all) = pools.iter().fold((0, 0), |(heads, all), pool| {
            let of_pool = self.state().queue_heads(pool).count();
            (heads + of_pool, all + of_pool * self.state().ready_count(pool))
        });
        // Those who have waited longest come first. Where they are too many for one look, they must not take every look: some fit nowhere.
        let turn = if all <= checks { 0 } else { self.next_time().0 / HOUSEKEEPING_TURN };
        let passed_over = usize::try_from(turn).unwrap_or(0) % heads.max(1);
        self.allocate_waiting(&pools, passed_over, |draft, sandbox| {
            checks = checks.checked_sub(draft.state().ready_count(&sandbox.spec.template.pool))?;
            let preferred =
                Preference::of(context, &sandbox.spec.template.image).after(sandbox.status.refusals);
            place(draft.state(), &sandbox.spec.template.shape(), preferred, None)
                .map(|agent| agent.spec.agent_id.clone())
        });
    }

    /// Gives room to those that wait: of each shape first come first served, and of the shapes' firsts the one that has
    /// waited longest, but for the first `passed_over` of them. Room only shrinks meanwhile, so a shape that does not fit is not asked
    /// again. Bounded.
    fn allocate_waiting(
        &mut self,
        pools: &BTreeSet<Label>,
        passed_over: usize,
        mut choose: impl FnMut(&Self, &Sandbox) -> Option<AgentId>,
    ) {
        let heads = pools.iter().flat_map(|pool| self.state().queue_heads(pool));
        let heads: BTreeSet<(Revision, SandboxId)> = heads.cloned().collect();
        let mut heads: BTreeSet<_> = heads.into_iter().skip(passed_over).collect();
        let mut left = MAX_HOUSEKEEPING_EVENTS;
        while let Some((_, id)) = heads.pop_first().filter(|_| left > 0) {
            let sandbox = self.state().sandbox(&id).expect("queued sandboxes are in the state").clone();
            if let Some(agent) = choose(self, &sandbox) {
                self.allocate(&mut Cause::leader(), &id, agent, "");
                left = left.saturating_sub(sandbox.event_weight());
                heads.extend(self.state().queue_head(&sandbox.spec.template.shape()).cloned());
            }
        }
    }
}
