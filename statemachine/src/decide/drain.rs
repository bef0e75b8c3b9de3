//! Draining an agent: its sandboxes leave as soon as they can.
//!
//! The command only records the drain. Housekeeping moves a bounded number of sandboxes five times a second. A new
//! leader therefore continues where the old one stopped, and a blocked sandbox moves once there is capacity.

use std::collections::{BTreeMap, BTreeSet};

use crate::context::{DecisionContext, StoreStatus};
use crate::decide::Outcome;
use crate::decide::agent::is_new_reason;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::ids::{AgentId, Label};
use crate::limits::{MAX_DURATION_NANOS, MAX_PLACEMENT_CHECKS};
use crate::placement::{Preference, fits_after_evictions, fits_beside, instances_to_evict, place};
use crate::rejection::Rejection;
use crate::shared_spec::Shape;
use crate::state::{Drain, Leave, Phase, Sandbox, Suspension, Volume};

/// The remaining budget of one housekeeping pass.
struct Left {
    events: usize,
    checks: usize,
    /// Shapes that did not fit. Free capacity only shrinks during a pass.
    full: BTreeSet<Shape>,
    /// See [`Draft::moving_with_volumes`]. Other moves must not take their capacity.
    moving: BTreeMap<Label, u64>,
    /// The pools in which warm instances are being evicted.
    contested: BTreeSet<Label>,
}

impl Draft {
    /// `deadline`: nanoseconds from now.
    pub(super) fn drain_agent(
        &mut self,
        cause: &mut Cause,
        id: &AgentId,
        reason: &str,
        deadline: Option<i64>,
        terminate: bool,
    ) -> Result<Outcome, Rejection> {
        let agent = self.agent_named(id)?;
        let good = deadline.is_none_or(|nanos| (0..=MAX_DURATION_NANOS).contains(&nanos));
        if !good {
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
        self.answer_agent(id)
    }

    /// Advances all drains, within an approximate budget of events. Returns the pools in which warm instances are being
    /// evicted for a move.
    pub(super) fn drain_further(
        &mut self,
        events: usize,
        context: &mut dyn DecisionContext,
    ) -> BTreeSet<Label> {
        let now = self.next_time();
        let drains = self.state().drains().map(|(agent, drain)| (agent.clone(), *drain));
        let drains: Vec<(AgentId, Drain)> = drains.collect();
        let mut left = Left {
            events,
            checks: MAX_PLACEMENT_CHECKS,
            full: BTreeSet::new(),
            moving: self.moving_with_volumes(),
            contested: BTreeSet::new(),
        };
        for (agent, drain) in drains {
            let over = drain.ends_all_at().is_some_and(|end| end <= now);
            let leaving = self.state().leaving(&agent).filter(|(_, leave)| over || *leave == Leave::Move);
            let leaving: Vec<(Sandbox, Leave)> = leaving.map(|(one, leave)| (one.clone(), leave)).collect();
            for (sandbox, leave) in leaving {
                let before = self.len();
                match leave {
                    Leave::Move => self.move_away(&agent, &sandbox, over, &mut left, context),
                    Leave::End => {
                        let reason = format!("the drain deadline of agent {agent} has passed");
                        self.terminate(&mut Cause::leader(), &sandbox, None, &reason);
                    }
                }
                left.events = left.events.saturating_sub(self.len() - before);
                if left.events == 0 {
                    return left.contested;
                }
            }
        }
        left.contested
    }

    /// Places the next generation on another agent, if there is capacity that no queued sandbox needs. With `over`, the
    /// sandbox leaves even without capacity, and waits in the queue.
    fn move_away(
        &mut self,
        agent: &AgentId,
        sandbox: &Sandbox,
        over: bool,
        left: &mut Left,
        context: &mut dyn DecisionContext,
    ) {
        // A reset would lose the memory of a virtual machine that is being saved or restored.
        if !over && (sandbox.is_saving() || self.state().saved_memory(sandbox).is_some()) {
            if sandbox.status.suspension == Some(Suspension::Resuming) {
                *left.moving.entry(sandbox.spec.template.pool.clone()).or_default() += 1;
            }
            return;
        }
        let shape = sandbox.spec.template.shape();
        // A sandbox with volumes is placed later, when its final checkpoints are recorded.
        let (elsewhere, may_move) = if shape.volumes.is_some() {
            let has_store = self.state().volume_store().is_some()
                && context.store_status(agent) == StoreStatus::Available;
            (None, has_store && self.fits_beside_moving(&shape, left))
        } else {
            let elsewhere = self.room_elsewhere(agent, sandbox, &shape, left, context);
            let found = elsewhere.is_some();
            if !found && !over {
                self.evict_for_move(&shape, left);
            }
            (elsewhere, found)
        };
        if !may_move && !over {
            left.full.insert(shape);
            return;
        }
        if shape.volumes.is_some() && may_move {
            *left.moving.entry(shape.pool).or_default() += 1;
        }
        let cause = &mut Cause::leader();
        let reason = format!("agent {agent} is draining");
        let runs = sandbox.status.phase == Phase::Running && sandbox.status.suspension.is_none();
        if !over && runs && self.state().could_move_with_memory(sandbox, agent) {
            self.push_sandbox(cause, sandbox, EventKind::SandboxSuspended, reason);
            return self.push_sandbox(cause, sandbox, EventKind::SandboxResuming, "");
        }
        self.discard_memory(cause, sandbox, &reason);
        self.push_sandbox(cause, sandbox, EventKind::SandboxReset, reason);
        if let Some(elsewhere) = elsewhere {
            self.allocate(cause, &sandbox.id, elsewhere, "");
        }
    }

    /// Terminates the warm instances that keep a sandbox from moving. It keeps running until they are gone.
    fn evict_for_move(&mut self, shape: &Shape, left: &mut Left) {
        let state = self.state();
        let has_other_obstacle = state.queue_length(shape) > 0 || left.moving.contains_key(&shape.pool);
        if !state.has_warm_instances() || has_other_obstacle || left.full.contains(shape) || left.checks == 0
        {
            return;
        }
        left.checks = left.checks.saturating_sub(state.warm_allocation_count());
        if !fits_after_evictions(state, shape) {
            let Some(victims) = instances_to_evict(state, shape, true) else { return };
            self.evict(&victims);
        }
        left.contested.insert(shape.pool.clone());
    }

    /// Whether the shape fits in its pool beside the sandboxes that drains have stopped and not yet placed.
    fn fits_beside_moving(&self, shape: &Shape, left: &mut Left) -> bool {
        let moving = left.moving.get(&shape.pool).copied().unwrap_or(0);
        let Some(checks) = left.checks.checked_sub(self.state().ready_count(&shape.pool)) else {
            return false;
        };
        left.checks = checks;
        fits_beside(self.state(), shape, moving)
    }

    /// Counts, by pool, the sandboxes that wait for their final checkpoints on a draining agent.
    fn moving_with_volumes(&self) -> BTreeMap<Label, u64> {
        let state = self.state();
        let draining = |agent: &AgentId| state.drain(agent).is_some() && !state.is_lost(agent);
        let mut moving = BTreeMap::new();
        for sandbox in state.pending_with_pins().filter(|_| state.volume_store().is_some()) {
            if state.volumes_of(sandbox).filter_map(Volume::pinned_to).any(draining) {
                *moving.entry(sandbox.spec.template.pool.clone()).or_default() += 1;
            }
        }
        moving
    }

    fn room_elsewhere(
        &self,
        agent: &AgentId,
        sandbox: &Sandbox,
        shape: &Shape,
        left: &mut Left,
        context: &mut dyn DecisionContext,
    ) -> Option<AgentId> {
        if left.full.contains(shape) || self.state().queue_length(shape) > 0 {
            return None;
        }
        if left.moving.contains_key(&shape.pool) && !self.fits_beside_moving(shape, left) {
            return None;
        }
        left.checks = left.checks.checked_sub(self.state().ready_count(&shape.pool))?;
        let preferred = Preference::of(context, &sandbox.spec.template);
        place(self.state(), shape, preferred, Some(agent)).map(|agent| agent.spec.agent_id.clone())
    }
}
