//! Draining an agent: its sandboxes leave as soon as they can.
//!
//! The command only records the drain. Housekeeping moves a bounded number of sandboxes five times a second. A new
//! leader therefore continues where the old one stopped, and a blocked sandbox moves once there is capacity.
//!
//! A sandbox without volumes gets its next allocation in the entry that stops it. One with volumes or a kept layer can get
//! it only after their final copies, so the drain [reserves](Reservations) a destination until then.

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_vocabulary::nanos::SECOND;

use crate::context::{DecisionContext, Reservations, StoreStatus};
use crate::decide::Outcome;
use crate::decide::agent::is_new_reason;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::limits::{MAX_DURATION_NANOS, MAX_PLACEMENT_CHECKS};
use crate::placement::{Constraints, Preference, fits_after_evictions, instances_to_evict, place, place_on};
use crate::rejection::Rejection;
use crate::spec::shared_spec::Shape;
use crate::state::{Drain, Leave, Sandbox};
use crate::status::cause::{CauseKind, SaveState};
use crate::values::ids::{AgentId, Label, Timestamp};

/// How long a drain waits before it tries again to save a sandbox.
const SAVE_RETRY_SECONDS: i64 = 30;

/// The remaining budget of one housekeeping pass.
struct DrainBudget {
    events: usize,
    /// How many more pairs of a shape and an agent may be checked.
    checks: usize,
    /// Shapes that did not fit. Free capacity only shrinks during a pass.
    full: BTreeSet<Shape>,
    reservations: Reservations,
    /// The pools in which warm instances are being evicted.
    contested: BTreeSet<Label>,
}

impl Draft {
    /// `deadline`: nanoseconds from now.
    pub(in crate::decide) fn drain_agent(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        reason: &str,
        deadline: Option<i64>,
        terminate: bool,
    ) -> Result<Outcome, Rejection> {
        let agent = self.agent_named(id)?;
        if deadline.is_some_and(|nanos| !(0..=MAX_DURATION_NANOS).contains(&nanos)) {
            return Err(Rejection::invalid("deadline", "must be between 0 and ten years"));
        }
        if terminate && deadline.is_none() {
            return Err(Rejection::invalid("deadline", "is required with terminate; 0 means immediately"));
        }
        let known = self.state().drain(id).map(|known| (known.deadline, known.terminate));
        // A request changes only what it names. One without a deadline joins the drain in progress.
        let (deadline, terminate) = match deadline {
            Some(nanos) => (Some(self.next_time().plus(nanos)), terminate),
            None => known.unwrap_or_default(),
        };
        if known != Some((deadline, terminate)) || is_new_reason(&agent, reason) {
            let reason = if reason.is_empty() && agent.cordoned { &agent.reason } else { reason };
            self.push_agent(cause, id, EventKind::AgentDraining { deadline, terminate }, reason);
        }
        self.agent_outcome(id)
    }

    /// Advances all drains, within an approximate budget of events. Returns the pools in which warm instances are being
    /// evicted for a move.
    pub(in crate::decide) fn advance_drains(
        &mut self,
        events: usize,
        context: &mut dyn DecisionContext,
    ) -> BTreeSet<Label> {
        let now = self.next_time();
        let drains = self.state().drains().map(|(agent, drain)| (agent.clone(), *drain));
        let drains: Vec<(AgentId, Drain)> = drains.collect();
        let mut budget = DrainBudget {
            events,
            checks: MAX_PLACEMENT_CHECKS,
            full: BTreeSet::new(),
            reservations: self.renewed_reservations(context),
            contested: BTreeSet::new(),
        };
        'drains: for (agent, drain) in drains {
            let is_overdue = drain.ends_all_at().is_some_and(|end| end <= now);
            // A sandbox that does not move is left alone until the deadline.
            let leaving = self
                .state()
                .sandboxes_to_drain(&agent)
                .filter(|(_, leave)| is_overdue || *leave == Leave::Move);
            let leaving: Vec<(Sandbox, Leave)> =
                leaving.map(|(sandbox, leave)| (sandbox.clone(), leave)).collect();
            for (sandbox, leave) in leaving {
                let before = self.len();
                match leave {
                    Leave::Move => self.move_away(&agent, &sandbox, is_overdue, &mut budget, context),
                    Leave::End => self.end_at_deadline(&agent, &sandbox),
                }
                budget.events = budget.events.saturating_sub(self.len() - before);
                if budget.events == 0 {
                    break 'drains;
                }
            }
        }
        context.keep_reservations(budget.reservations);
        budget.contested
    }

    /// Stops a sandbox that has files to keep, and terminates any other.
    fn end_at_deadline(&mut self, agent: &AgentId, sandbox: &Sandbox) {
        let reason = format!("the drain deadline of agent {agent} has passed");
        let cause = &mut Cause::leader();
        let is_stopped = self.stop_suspended(cause, sandbox, &reason);
        if is_stopped {
            return;
        }
        let keeps_layer = self.keep_layer_if_wanted(cause, sandbox);
        if keeps_layer || sandbox.spec.template.has_stored_files() {
            self.push_sandbox(cause, sandbox, EventKind::SandboxStopping { grace: None }, reason);
        } else {
            self.terminate(cause, sandbox, None, reason);
        }
    }

    /// Places the next generation on another agent, if there is capacity that no queued sandbox needs. With `is_overdue`, the
    /// sandbox leaves even without capacity, and waits in the queue.
    fn move_away(
        &mut self,
        agent: &AgentId,
        sandbox: &Sandbox,
        is_overdue: bool,
        budget: &mut DrainBudget,
        context: &mut dyn DecisionContext,
    ) {
        // A reset would lose the memory of a virtual machine that is being saved or restored.
        if !is_overdue && (sandbox.is_saving() || self.state().saved_memory(sandbox).is_some()) {
            return;
        }
        if !is_overdue && self.has_failed_to_save(sandbox) {
            return;
        }
        // The leader commits it meanwhile. See `State::commits_for_drains`.
        if !is_overdue && self.state().awaits_commit(sandbox) {
            return;
        }
        let shape = self.state().shape_of(&sandbox.spec);
        let has_store =
            || self.state().volume_store().is_some() && context.store_status(agent) == StoreStatus::Available;
        let may_move = !budget.full.contains(&shape)
            && self.state().queue_length(&shape) == 0
            && (shape.volumes.is_none() || has_store());
        let mut elsewhere = may_move
            .then(|| self.find_destination(sandbox, &budget.reservations, &mut budget.checks, context))
            .flatten();
        if elsewhere.is_none() && !is_overdue {
            if may_move {
                self.evict_for_move(sandbox, budget, context);
            }
            budget.full.insert(shape);
            return;
        }
        let cause = &mut Cause::leader();
        // A container that runs keeps writing after its commit, so the rest is copied once it has stopped.
        let is_copied = sandbox.status.is_suspended() && sandbox.status.cause().save == SaveState::FilesKept;
        if is_copied {
            self.set_layer_copied(cause, sandbox, true);
        } else {
            self.keep_layer_if_wanted(cause, sandbox);
        }
        let has_layer =
            self.state().sandbox(&sandbox.id).is_some_and(|now| now.spec.template.pinned_to().is_some());
        // It can be allocated only after its final copies, so the destination is reserved instead.
        if (shape.volumes.is_some() || has_layer)
            && let Some(destination) = elsewhere.take()
        {
            budget.reservations.add(destination, sandbox.id.clone());
        }
        let reason = format!("agent {agent} is draining");
        // A suspend that is resumed at once saves its memory, and restores it on another agent.
        if !is_overdue && sandbox.status.suspension.is_none() && self.state().memory_source(sandbox).is_some()
        {
            self.push_sandbox(cause, sandbox, EventKind::SandboxSuspended, CauseKind::Drain.with(reason));
            return self.push_sandbox(cause, sandbox, EventKind::SandboxResuming, "");
        }
        self.discard_memory(cause, sandbox, &reason);
        self.push_sandbox(cause, sandbox, EventKind::SandboxReset, reason);
        if let Some(elsewhere) = elsewhere {
            self.allocate(cause, &sandbox.id, elsewhere, "");
        }
    }

    /// Whether a sandbox is only frozen because its save has failed, or has continued after one a moment ago. Its next save
    /// may succeed, so only the deadline of a drain discards that memory.
    fn has_failed_to_save(&self, sandbox: &Sandbox) -> bool {
        let status = &sandbox.status;
        if status.is_suspended() {
            return status.cause().save == SaveState::Failed;
        }
        let retry_at = status.resumed.map(|seconds| i64::from(seconds.get()) + SAVE_RETRY_SECONDS);
        retry_at.is_some_and(|seconds| self.next_time() < Timestamp(seconds * SECOND))
            && self.state().memory_source(sandbox).is_some()
    }

    /// Terminates the warm instances that keep a sandbox from moving. It keeps running until they are gone.
    fn evict_for_move(&mut self, sandbox: &Sandbox, budget: &mut DrainBudget, context: &dyn DecisionContext) {
        let state = self.state();
        let shape = self.state().shape_of(&sandbox.spec);
        if !state.has_warm_instances() || budget.checks == 0 {
            return;
        }
        budget.checks = budget.checks.saturating_sub(state.warm_allocation_count());
        let constraints = Constraints::new(context).for_move(state, sandbox).beside(&budget.reservations);
        if !fits_after_evictions(state, &shape, constraints) {
            let Some(victims) = instances_to_evict(state, &shape, constraints, true) else { return };
            self.evict(&victims);
        }
        budget.contested.insert(shape.pool);
    }

    /// The reservations of the sandboxes that are still moving. A sandbox gets a new one if its destination no longer
    /// works, or if another leader has stopped it.
    fn renewed_reservations(&self, context: &dyn DecisionContext) -> Reservations {
        let state = self.state();
        let mut renewed = Reservations::default();
        let mut known = BTreeMap::new();
        renewed.holds = context.reservations().map_or_default(|old| old.holds.clone());
        for (agent, id) in context.reservations().into_iter().flat_map(Reservations::iter) {
            if state.sandbox(id).is_some_and(|sandbox| state.is_moving(sandbox)) {
                renewed.add(agent.clone(), id.clone());
                known.insert(id, agent);
            }
        }
        let mut checks = MAX_PLACEMENT_CHECKS;
        for sandbox in state.moving_sandboxes() {
            let old = known.get(&sandbox.id).copied();
            let shape = self.state().shape_of(&sandbox.spec);
            // Every placement has left capacity for it, so the other reservations need no check.
            let none = Reservations::default();
            if place_on(state, old, &shape, self.preference_for_move(sandbox, &none, context), None).is_none()
                && let Some(new) = self.find_destination(sandbox, &renewed, &mut checks, context)
            {
                if let Some(old) = old {
                    renewed.remove(old, &sandbox.id);
                }
                renewed.add(new, sandbox.id.clone());
            }
        }
        renewed
    }

    /// Finds an agent that can take a sandbox once it has left its own, and charges the search to `checks`.
    fn find_destination(
        &self,
        sandbox: &Sandbox,
        reservations: &Reservations,
        checks: &mut usize,
        context: &dyn DecisionContext,
    ) -> Option<AgentId> {
        let state = self.state();
        let shape = self.state().shape_of(&sandbox.spec);
        *checks = checks.checked_sub(state.ready_count(&shape.pool))?.saturating_sub(reservations.count());
        let preferred = self.preference_for_move(sandbox, reservations, context);
        place(state, &shape, preferred, None).map(|agent| agent.spec.agent_id.clone())
    }

    fn preference_for_move<'a>(
        &'a self,
        sandbox: &Sandbox,
        reservations: &'a Reservations,
        context: &'a dyn DecisionContext,
    ) -> Preference<'a> {
        let constraints = Constraints::new(context).for_move(self.state(), sandbox).beside(reservations);
        Preference { constraints, ..Preference::new(context, &sandbox.spec.template) }
    }
}
