//! What a sandbox's volumes require of an agent.

use crate::fleet::capabilities::Capabilities;
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, State, Volume};
use crate::values::ids::AgentId;
use crate::volume::{MAX_PINNED_VOLUMES, SavedMemory, VolumeKind};

/// The total size and the number of some volumes. An agent limits both.
#[derive(Clone, Copy, Default)]
pub(super) struct VolumeSpace {
    pub bytes: u64,
    pub count: usize,
}

impl VolumeSpace {
    pub(super) fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, count: self.count + other.count }
    }
}

pub(super) fn volumes<'a>(state: &'a State, shape: &Shape) -> impl Iterator<Item = &'a Volume> {
    shape.mounts().iter().filter_map(|mount| state.volume(&mount.volume))
}

/// A volume of the shape that is pinned to another agent.
pub(super) fn pinned_elsewhere<'a>(state: &'a State, agent: &Agent, shape: &Shape) -> Option<&'a Volume> {
    volumes(state, shape).find(|volume| volume.pinned_to().is_some_and(|to| *to != agent.spec.agent_id))
}

/// Whether a volume or the layer of the shape rules out the agent.
pub(super) fn is_pinned_elsewhere(state: &State, agent: &Agent, shape: &Shape) -> bool {
    shape.has_layer_elsewhere(&agent.spec.agent_id) || pinned_elsewhere(state, agent, shape).is_some()
}

/// The shape's saved memory, if the agent has another kind of machine.
pub(super) fn incompatible_memory<'a>(
    state: &'a State,
    agent: &Agent,
    shape: &Shape,
) -> Option<&'a SavedMemory> {
    let memory = volumes(state, shape).find_map(|volume| volume.memory.as_ref())?;
    (!agent.spec.has_feature(&memory.machine)).then_some(memory)
}

/// Whether the agent would erase the files on the shape's machine volume, as older ones do unless they restore memory.
pub(super) fn erases_files(state: &State, agent: &Agent, shape: &Shape) -> bool {
    let has_only_files = |volume: &Volume| {
        let holder = volume.holder.as_ref().and_then(|holder| state.sandbox(holder));
        // The volumes of a fork have no holder yet.
        let has_root = holder.map_or(volume.has_data(), |holder| state.volume_with_root(holder).is_some());
        has_root && volume.memory.is_none() && volume.attached.is_none()
    };
    volumes(state, shape).filter(|volume| volume.name.kind == VolumeKind::Machine).any(has_only_files)
        && !agent.spec.has_feature(Capabilities::KEEP_FILES)
}

/// The space for those of the shape's volumes that the agent does not have yet.
pub(super) fn missing(state: &State, agent: &Agent, shape: &Shape) -> VolumeSpace {
    volumes(state, shape)
        .filter(|volume| volume.pinned_to() != Some(&agent.spec.agent_id))
        .map(|volume| VolumeSpace { bytes: volume.size_bytes, count: 1 })
        .fold(VolumeSpace::default(), VolumeSpace::plus)
}

/// Whether the shape's volumes fit on the agent, beside those for which it has `reserved` space.
pub(super) fn have_space(state: &State, agent: &Agent, shape: &Shape, reserved: VolumeSpace) -> bool {
    let own = missing(state, agent, shape);
    let needed = own.plus(reserved);
    let disk = state.disk_of(agent);
    own.count == 0 || (needed.bytes <= disk.free && disk.volumes + needed.count <= MAX_PINNED_VOLUMES)
}

/// The agent to which a volume is pinned, or else the one that has the layer or most of the data.
pub(super) fn preferred<'a>(state: &'a State, shape: &'a Shape) -> Option<&'a AgentId> {
    let used = |volume: &Volume| volume.head.as_ref().map(|head| head.used_bytes);
    let cached = volumes(state, shape).filter(|volume| volume.cached_on.is_some());
    let pinned = volumes(state, shape).find_map(Volume::pinned_to);
    let with_layer = shape.layer.as_ref().map(|layer| &layer.agent);
    pinned.or(with_layer).or_else(|| cached.max_by_key(|volume| used(volume))?.cached_on.as_ref())
}
