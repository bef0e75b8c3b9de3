//! Whether one agent can take a sandbox of a shape. The checks stop at the first obstacle.

use super::constraints::Constraints;
use super::ports::{Obstacle, connectable};
use super::volumes::{self, VolumeSpace};
use crate::context::StoreStatus;
use crate::fleet::capabilities::Missing;
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, State};
use crate::values::resources::{Capacity, Resources};

/// Why an agent cannot take a shape. [`super::Shortage`] counts agents by these reasons.
#[derive(Clone, Copy)]
pub(super) enum Misfit {
    Unavailable,
    Labels,
    Runtime,
    Small,
    Slots,
    Cpu,
    Memory,
    Network,
    Ports,
    Devices,
    NoVolumes,
    Disk,
    Pinned,
    Held,
    /// The agent fits otherwise, but would have to download a volume and is not known to reach the store.
    Store,
}

/// Checks everything that the shape needs of the agent.
pub(super) fn fit(
    state: &State,
    agent: &Agent,
    shape: &Shape,
    constraints: Constraints<'_>,
) -> Result<(), Misfit> {
    fit_without_volumes(agent, shape)?;
    fit_volumes(state, agent, shape, constraints.is_move)?;
    if constraints.is_move && !constraints.allow_move(state, agent, shape) {
        return Err(Misfit::Unavailable);
    }
    if let Err(misfit) = fit_beside_reserved(state, agent, shape, constraints) {
        let is_held = constraints.holder(state, agent, shape).is_some();
        return Err(if is_held { Misfit::Held } else { misfit });
    }
    match constraints.store_access(state, agent, shape) {
        StoreStatus::Available => Ok(()),
        _ => Err(Misfit::Store),
    }
}

/// Checks that the shape fits beside the capacity that the agent keeps for other sandboxes.
pub(super) fn fit_beside_reserved(
    state: &State,
    agent: &Agent,
    shape: &Shape,
    constraints: Constraints<'_>,
) -> Result<(), Misfit> {
    let Some(reserved) = constraints.reserved(state, agent, shape) else { return Ok(()) };
    check_capacity(&reserved.agent, shape)?;
    if volumes::have_space(state, agent, shape, reserved.volumes) { Ok(()) } else { Err(Misfit::Disk) }
}

pub(super) fn fit_volumes(
    state: &State,
    agent: &Agent,
    shape: &Shape,
    ignore_pins: bool,
) -> Result<(), Misfit> {
    if !ignore_pins && shape.has_layer_elsewhere(&agent.spec.agent_id) {
        Err(Misfit::Pinned)
    } else if shape.volumes.is_none() {
        Ok(())
    } else if volumes::incompatible_memory(state, agent, shape).is_some()
        || volumes::erases_files(state, agent, shape)
    {
        Err(Misfit::Runtime)
    } else if !ignore_pins && volumes::pinned_elsewhere(state, agent, shape).is_some() {
        Err(Misfit::Pinned)
    } else if agent.spec.disk_bytes.is_some_and(|total| total < volumes::missing(state, agent, shape).bytes) {
        Err(Misfit::Small)
    } else if !volumes::have_space(state, agent, shape, VolumeSpace::default()) {
        Err(Misfit::Disk)
    } else {
        Ok(())
    }
}

/// Whether some agents have capacity for the shape, and none of those is known to reach the volume store.
pub(crate) fn waits_for_store(state: &State, shape: &Shape, constraints: Constraints<'_>) -> bool {
    let fits = || state.ready_agents(&shape.pool).map(|agent| fit(state, agent, shape, constraints));
    shape.volumes.is_some()
        && fits().any(|fit| matches!(fit, Err(Misfit::Store)))
        && fits().all(|fit| fit.is_err())
}

fn fit_without_volumes(agent: &Agent, shape: &Shape) -> Result<(), Misfit> {
    if !agent.schedulable() {
        Err(Misfit::Unavailable)
    } else if !agent.spec.labels.includes(&shape.agent_selector) {
        Err(Misfit::Labels)
    } else {
        check_capacity(agent, shape)
    }
}

/// Whether the agent could take the shape if it were available and had no other sandbox.
pub(crate) fn fits_when_empty(state: &State, agent: &Agent, shape: &Shape) -> bool {
    agent.spec.labels.includes(&shape.agent_selector)
        && check_capacity(&agent.clone().without_derived(), shape).is_ok()
        && matches!(fit_volumes(state, agent, shape, true), Ok(()) | Err(Misfit::Disk))
}

/// Whether the shape lacks CPU, memory, disk space or devices on the agent only because of its other sandboxes.
pub(crate) fn is_too_full(state: &State, agent: &Agent, shape: &Shape) -> bool {
    matches!(
        fit(state, agent, shape, Constraints::default()),
        Err(Misfit::Cpu | Misfit::Memory | Misfit::Disk | Misfit::Devices)
    ) && !volumes::is_pinned_elsewhere(state, agent, shape)
        && fits_when_empty(state, agent, shape)
}

/// Whether the agent could take the shape if it had a free slot.
pub(crate) fn lacks_only_slots(state: &State, agent: &Agent, shape: &Shape) -> bool {
    agent.free().slots == 0 && {
        let with_slots = Agent { allocated: Capacity { slots: 0, ..agent.allocated }, ..agent.clone() };
        fit(state, &with_slots, shape, Constraints::default()).is_ok()
    }
}

/// Checks capabilities, slots, CPU, memory, devices and ports, whether or not the agent is schedulable.
pub(super) fn check_capacity(agent: &Agent, shape: &Shape) -> Result<(), Misfit> {
    let free = agent.free();
    let total = agent.spec.capacity;
    let limits = agent.spec.taken_by(shape.resources);
    let Resources { cpu_millis, memory_bytes } = agent.spec.reserved_by(shape);
    if let Some(missing) = agent.spec.effective_capabilities().missing(shape) {
        Err(if missing == Missing::Volumes { Misfit::NoVolumes } else { Misfit::Runtime })
    } else if total.cpu_millis < limits.cpu_millis || total.memory_bytes < limits.memory_bytes {
        Err(Misfit::Small)
    } else if free.slots == 0 {
        Err(Misfit::Slots)
    } else if free.cpu_millis < cpu_millis {
        Err(Misfit::Cpu)
    } else if free.memory_bytes < memory_bytes {
        Err(Misfit::Memory)
    } else if agent.choose_devices(shape.devices()).is_err() {
        Err(Misfit::Devices)
    } else {
        match connectable(agent, shape) {
            Ok(_) => Ok(()),
            Err(Obstacle::Mode) => Err(Misfit::Network),
            Err(Obstacle::Ports) => Err(Misfit::Ports),
        }
    }
}

/// Describes what an agent lacks for this shape, whether or not it is schedulable.
pub(crate) fn lack_of_capacity(agent: &Agent, shape: &Shape) -> Option<&'static str> {
    match check_capacity(agent, shape) {
        Err(Misfit::Runtime | Misfit::NoVolumes) => Some("no suitable runtime"),
        Err(Misfit::Small) => Some("insufficient total capacity"),
        Err(Misfit::Slots) => Some("no free slot"),
        Err(Misfit::Cpu) => Some("insufficient free CPU"),
        Err(Misfit::Memory) => Some("insufficient free memory"),
        Err(Misfit::Devices) => Some("too few free devices"),
        Err(Misfit::Network) => Some("no support for the sandbox's network"),
        Err(Misfit::Ports) => Some("a port conflict"),
        Ok(())
        | Err(
            Misfit::Unavailable
            | Misfit::Labels
            | Misfit::Disk
            | Misfit::Pinned
            | Misfit::Store
            | Misfit::Held,
        ) => None,
    }
}
