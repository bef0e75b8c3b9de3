//! Describes everything that an agent lacks for a sandbox. Placement itself stops at the first obstacle.

use super::constraints::Constraints;
use super::fit::fit_beside_reserved;
use super::ports::{Obstacle, connectable};
use super::volumes::{self, VolumeSpace};
use crate::context::StoreStatus;
use crate::fleet::capabilities::Missing;
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, AgentStatus, State};
use crate::volume::MAX_PINNED_VOLUMES;

/// Everything that the agent lacks for this shape. Empty if it fits.
pub(crate) fn lacks(
    state: &State,
    agent: &Agent,
    shape: &Shape,
    constraints: Constraints<'_>,
) -> Vec<String> {
    let mut lacks = Vec::new();
    let id = &agent.spec.agent_id;
    if agent.status == AgentStatus::Lost {
        lacks.push("it is lost".to_owned());
    }
    match (state.drain(id), agent.cordoned) {
        (Some(_), _) => lacks.push("it is draining".to_owned()),
        (None, true) if agent.reason.is_empty() => lacks.push("it is cordoned".to_owned()),
        (None, true) => lacks.push(format!("it is cordoned ({})", agent.reason)),
        (None, false) => {}
    }
    lacks.extend(agent.pressure.map(|pressure| format!("it is under pressure ({pressure})")));
    for (key, value) in shape.agent_selector.iter() {
        match agent.spec.labels.get(key) {
            Some(found) if found == value => {}
            Some(found) => lacks.push(format!("its label {key} is {found}, not {value}")),
            None => lacks.push(format!("it has no label {key}={value}")),
        }
    }
    let runtime = &agent.spec.runtime;
    lacks.extend(agent.spec.effective_capabilities().missing(shape).map(|missing| {
        match missing {
            Missing::Images => format!("its runtime, {runtime}, does not support images"),
            Missing::HostPrograms => format!("its runtime, {runtime}, requires an image"),
            Missing::RuntimeClass(class) => format!("it has no runtime class {class:?}"),
            Missing::Volumes => "it does not support volumes, which need a root agent".to_owned(),
            Missing::Disks => format!("its runtime, {runtime}, does not support disks"),
            Missing::Isolation => format!("its runtime, {runtime}, needs the grant `process`"),
            Missing::Secrets => "it does not support secrets; upgrade it".to_owned(),
            Missing::Containers => {
                "it runs only virtual machines, and the sandbox was created with volumes as a container"
                    .to_owned()
            }
            Missing::Feature(name) => format!("it lacks the capability {name:?}"),
            Missing::ImageFor(name) => format!("its capability {name:?} requires an image"),
            Missing::HostDir(name) => {
                format!("it offers no host directory {name} to the sandbox's namespace")
            }
        }
    }));
    if let Some(memory) = volumes::incompatible_memory(state, agent, shape) {
        lacks.push(format!("it cannot restore memory that was saved on {}", memory.machine_name()));
    }
    if volumes::erases_files(state, agent, shape) {
        lacks.push("it would erase the sandbox's files, so it needs an upgrade".to_owned());
    }
    let free = agent.free();
    let wanted = agent.spec.taken_by(shape.resources);
    if free.slots == 0 {
        lacks.push(format!("all {} of its slots are in use", agent.spec.capacity.slots));
    }
    if free.cpu_millis < wanted.cpu_millis {
        lacks.push(format!("insufficient CPU ({}m requested, {}m free)", wanted.cpu_millis, free.cpu_millis));
    }
    if free.memory_bytes < wanted.memory_bytes {
        let mebibytes = |bytes: u64| bytes >> 20;
        let wanted = wanted.memory_bytes.div_ceil(1 << 20);
        let free = mebibytes(free.memory_bytes);
        lacks.push(format!("insufficient memory ({wanted} MiB requested, {free} MiB free)"));
    }
    if let Some(volume) = volumes::pinned_elsewhere(state, agent, shape) {
        lacks.push(format!("volume {} is pinned to another agent", volume.name.short()));
    }
    if shape.has_layer_elsewhere(id) {
        lacks.push("the sandbox's files are on another agent, and not in the volume store yet".to_owned());
    }
    if agent.spec.disk_bytes.is_some() && !volumes::have_space(state, agent, shape, VolumeSpace::default()) {
        let wanted = volumes::missing(state, agent, shape).bytes;
        let free = state.disk_of(agent).free;
        lacks.push(if free < wanted {
            format!("insufficient disk capacity ({} MiB requested, {} MiB free)", wanted >> 20, free >> 20)
        } else {
            format!("it would exceed the limit of {MAX_PINNED_VOLUMES} volumes")
        });
    }
    match connectable(agent, shape) {
        Ok(_) => {}
        Err(Obstacle::Mode) => lacks.push("it does not support the requested network".to_owned()),
        Err(Obstacle::Ports) => lacks.push(which_ports(state, agent, shape)),
    }
    if lacks.is_empty() && fit_beside_reserved(state, agent, shape, constraints).is_err() {
        lacks.push(match constraints.holder(state, agent, shape) {
            Some(holder) => format!("its free capacity is held for the larger sandbox {}", holder.spec.name),
            None => "its free capacity is reserved for sandboxes that a drain is moving".to_owned(),
        });
    }
    match constraints.store_access(state, agent, shape) {
        StoreStatus::Available => {}
        StoreStatus::Unchecked => lacks.push("it has not reported access to the volume store yet".to_owned()),
        StoreStatus::Unavailable(error) => lacks.push(format!("it cannot download volumes: {error}")),
    }
    lacks
}

/// Describes which requested ports are taken, and by which sandboxes.
fn which_ports(state: &State, agent: &Agent, shape: &Shape) -> String {
    let fixed = &shape.network.host_ports;
    let mut wanted = shape.ports.iter().map(|port| *fixed.get(port).unwrap_or(port));
    let Some(taken) = wanted.find(|port| agent.ports.contains(port)) else {
        return "it has too few free ports".to_owned();
    };
    let holder = state.held_by(&agent.spec.agent_id).find_map(|(sandbox, generation)| {
        let ports = &sandbox.allocation(generation)?.connection.ports;
        ports.iter().any(|published| published.host_port == taken).then_some(&sandbox.spec.name)
    });
    match holder {
        Some(name) => format!("its port {taken} is in use by {name}"),
        None => "it has too few free ports".to_owned(),
    }
}
