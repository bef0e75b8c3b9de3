//! Describes everything that an agent lacks for a sandbox. Placement itself stops at the first obstacle.

use super::constraints::Constraints;
use super::fit::fit_beside_reserved;
use super::ports::{Obstacle, connectable};
use super::volumes::{self, VolumeSpace};
use crate::context::StoreStatus;
use crate::fleet::capabilities::{Capabilities, Missing};
use crate::spec::devices::{DeviceRequest, kind_of};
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
    lacks.extend(lacking_capacity(agent, shape));
    lacks.extend(lacking_devices(state, agent, shape));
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

/// Describes the slots, CPU and memory that the agent lacks.
fn lacking_capacity(agent: &Agent, shape: &Shape) -> Vec<String> {
    let mut lacks = Vec::new();
    let free = agent.free();
    let total = agent.spec.capacity;
    let limits = agent.spec.taken_by(shape.resources);
    let reserved = agent.spec.reserved_by(shape);
    if free.slots == 0 {
        lacks.push(format!("all {} of its slots are in use", total.slots));
    }
    let cpu = Amounts {
        limit: limits.cpu_millis,
        reserved: reserved.cpu_millis,
        free: free.cpu_millis,
        total: total.cpu_millis,
    };
    let memory = Amounts {
        limit: limits.memory_bytes,
        reserved: reserved.memory_bytes,
        free: free.memory_bytes,
        total: total.memory_bytes,
    };
    lacks.extend(cpu.lack("CPU", 1, "m"));
    lacks.extend(memory.lack("memory", 1 << 20, " MiB"));
    let is_full = free.cpu_millis < reserved.cpu_millis || free.memory_bytes < reserved.memory_bytes;
    if is_full && shape.overcommit.is_some() && !agent.spec.has_feature(Capabilities::RESERVATIONS) {
        lacks.push(format!(
            "it reserves limits in full, because it lacks the capability {:?}",
            Capabilities::RESERVATIONS
        ));
    }
    lacks
}

/// What a sandbox needs of one resource, and what an agent has.
#[derive(Clone, Copy)]
struct Amounts {
    limit: u64,
    reserved: u64,
    free: u64,
    total: u64,
}

impl Amounts {
    /// Needs are rounded up to the unit and supplies down, so that the two never look equal.
    fn lack(self, name: &str, unit: u64, suffix: &str) -> Option<String> {
        let limit = self.limit.div_ceil(unit);
        let reserved = self.reserved.div_ceil(unit);
        let free = self.free / unit;
        let detail = if self.free >= self.reserved && self.total >= self.limit {
            return None;
        } else if self.reserved == self.limit {
            format!("{limit}{suffix} requested, {free}{suffix} free")
        } else if self.total < self.limit {
            format!("a limit of {limit}{suffix}, {}{suffix} in total", self.total / unit)
        } else {
            format!("{reserved}{suffix} to reserve for a limit of {limit}{suffix}, {free}{suffix} free")
        };
        Some(format!("insufficient {name} ({detail})"))
    }
}

/// Describes the first request for which the agent has too few free devices, and names a sandbox that holds one.
fn lacking_devices(state: &State, agent: &Agent, shape: &Shape) -> Option<String> {
    let request = agent.choose_devices(shape.devices()).err()?;
    let DeviceRequest { kind, count } = request;
    let mut devices = state.devices_of(agent);
    devices.retain(|device| !device.is_missing && request.accepts(kind_of(&device.name)));
    if devices.is_empty() {
        return Some(format!("it offers no device of the kind {kind}"));
    }
    let free = devices.iter().filter(|device| device.holder.is_none()).count();
    let held = devices
        .iter()
        .find_map(|device| Some(format!("; {} holds {}", device.holder?.spec.name, device.name)));
    Some(format!(
        "too few free devices of the kind {kind} ({count} requested, {free} of {} free{})",
        devices.len(),
        held.unwrap_or_default()
    ))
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
