//! Finds the warm instances to evict for a sandbox.

use std::sync::Arc;

use super::constraints::Constraints;
use super::fit::fit;
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, Phase, Sandbox, State};

/// The most instances that are terminated for one sandbox at once. Housekeeping terminates the rest.
const MAX_EVICTIONS: usize = 64;

/// The warm instances of one agent without which the shape would fit there. `count_leaving`: the allocations of
/// terminating instances count as free.
pub(crate) fn instances_to_evict(
    state: &State,
    shape: &Shape,
    constraints: Constraints<'_>,
    count_leaving: bool,
) -> Option<Vec<Sandbox>> {
    candidates(state, shape).find_map(|agent| {
        let (mut leaving, live): (Vec<_>, Vec<_>) =
            state.instances_on(agent).partition(|instance| is_leaving(instance));
        leaving.retain(|_| count_leaving);
        let is_enough = |victims: &[&Sandbox]| {
            fits_without(state, agent, leaving.iter().chain(victims).copied(), shape, constraints)
        };
        if live.is_empty() || !is_enough(&live) {
            return None;
        }
        // A binary search for the shortest prefix that is enough.
        let counts: Vec<usize> = (1..=live.len()).collect();
        let needed = counts.partition_point(|count| !is_enough(&live[..*count])) + 1;
        // The last one is needed. Some before it may not be, for example if it holds a port.
        let mut victims = live[needed.saturating_sub(MAX_EVICTIONS)..needed].to_vec();
        for index in (0..victims.len() - 1).rev() {
            let spared = victims.remove(index);
            if !is_enough(&victims) {
                victims.insert(index, spared);
            }
        }
        Some(victims.into_iter().cloned().collect())
    })
}

/// Whether the shape will fit once the terminating instances of some agent are gone.
pub(crate) fn fits_after_evictions(state: &State, shape: &Shape, constraints: Constraints<'_>) -> bool {
    candidates(state, shape).any(|agent| {
        fits_without(
            state,
            agent,
            state.instances_on(agent).filter(|instance| is_leaving(instance)),
            shape,
            constraints,
        )
    })
}

fn candidates<'a>(state: &'a State, shape: &'a Shape) -> impl Iterator<Item = &'a Agent> {
    state.agents_with_instances().filter(|agent| agent.spec.pool == shape.pool && agent.schedulable())
}

fn is_leaving(sandbox: &Sandbox) -> bool {
    sandbox.status.phase == Phase::Terminating
}

/// Whether the shape would fit on the agent if these sandboxes were gone.
pub(crate) fn fits_without<'a>(
    state: &State,
    agent: &Agent,
    gone: impl Iterator<Item = &'a Sandbox>,
    shape: &Shape,
    constraints: Constraints<'_>,
) -> bool {
    let mut agent = agent.clone();
    for sandbox in gone {
        release(&mut agent, sandbox);
        if shape.volumes.is_some() && sandbox.spec.template.volumes.is_some() {
            // The state keeps the used disk space, so the freed space is added to the agent's total instead.
            let freed: u64 = state.volumes_of(sandbox).map(|volume| volume.size_bytes).sum();
            let disk_bytes = &mut Arc::make_mut(&mut agent.spec).disk_bytes;
            *disk_bytes = disk_bytes.map(|bytes| bytes.saturating_add(freed));
        }
    }
    fit(state, &agent, shape, constraints).is_ok()
}

/// Takes a sandbox's allocations off a copy of an agent's record.
pub(super) fn release(agent: &mut Agent, sandbox: &Sandbox) {
    let id = agent.spec.agent_id.clone();
    for held in sandbox.status.held.iter().filter(|held| held.agent == id) {
        agent.remove_allocation(held, sandbox.spec.template.resources);
    }
}

/// Whether one of these shapes fits on an agent once a sandbox has left it.
pub(crate) fn any_fits_after(
    state: &State,
    agent: &Agent,
    leaving: &Sandbox,
    mut shapes: impl Iterator<Item = Shape>,
) -> bool {
    let mut agent = agent.clone();
    release(&mut agent, leaving);
    shapes.any(|shape| fit(state, &agent, &shape, Constraints::default()).is_ok())
}
