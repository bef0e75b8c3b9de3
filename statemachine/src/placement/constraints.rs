//! What rules out an agent beyond the state: silence, capacity that is reserved or held, and access to the volume store.

use smol_str::SmolStr;

use super::ports::{connect, connectable};
use super::volumes::{self, VolumeSpace};
use crate::context::{DecisionContext, Hold, Reservations, StoreStatus};
use crate::fleet::capabilities::Capabilities;
use crate::spec::devices::{DeviceRequest, kind_of};
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, Phase, Sandbox, State, Volume};
use crate::values::resources::Capacity;

/// The most moves for which one agent keeps capacity. This bounds the cost of checking that agent.
const MAX_RESERVATIONS: usize = 32;

/// The leader's unreplicated knowledge, for one placement. The default rules out no agent.
#[derive(Clone, Copy, Default)]
pub(crate) struct Constraints<'a> {
    context: Option<&'a dyn DecisionContext>,
    reservations: Option<&'a Reservations>,
    ignores_holds: bool,
    /// A drain seeks a destination, so the pins of the sandbox's volumes do not count.
    pub(super) is_move: bool,
    /// The agent whose saved memory the destination must be able to restore.
    memory_source: Option<&'a Agent>,
}

/// An agent as it will be when the sandboxes for which it keeps capacity have arrived.
pub(super) struct Reserved {
    pub agent: Agent,
    /// The space for their volumes.
    pub volumes: VolumeSpace,
}

impl Hold {
    /// Its sandbox, while the hold is in force.
    pub(crate) fn holder<'a>(&self, state: &'a State) -> Option<&'a Sandbox> {
        let waits = |sandbox: &&Sandbox| {
            sandbox.status.phase == Phase::Pending && sandbox.status.queued == self.queued
        };
        self.until.and_then(|_| state.sandbox(&self.sandbox)).filter(waits)
    }
}

impl<'a> Constraints<'a> {
    pub(crate) fn new(context: &'a dyn DecisionContext) -> Self {
        Self { context: Some(context), reservations: context.reservations(), ..Self::default() }
    }

    /// For the destination of a sandbox that has to leave its agent.
    pub(crate) fn for_move(self, state: &'a State, sandbox: &Sandbox) -> Self {
        Self { is_move: true, memory_source: state.memory_source(sandbox), ..self }
    }

    /// With these reservations in place of the context's.
    pub(crate) fn beside(self, reservations: &'a Reservations) -> Self {
        Self { reservations: Some(reservations), ..self }
    }

    pub(crate) fn without_holds(self) -> Self {
        Self { ignores_holds: true, ..self }
    }

    /// The sandbox that holds the agent against this shape. One that is at least as large competes with it in turns, and
    /// one that a drain is moving has been promised its place.
    pub(super) fn holder<'s>(self, state: &'s State, agent: &Agent, shape: &Shape) -> Option<&'s Sandbox> {
        let all = self.reservations.filter(|_| !self.ignores_holds)?;
        let hold = all.holds.get(&shape.pool).filter(|hold| hold.agent == agent.spec.agent_id)?;
        let holder = hold.holder(state)?;
        let size = |shape: &Shape| {
            let taken = agent.spec.reserved_by(shape);
            let devices = shape.devices().iter().map(|request| u64::from(request.count)).sum();
            [taken.cpu_millis, taken.memory_bytes, volumes::missing(state, agent, shape).bytes, devices]
        };
        let is_smaller =
            size(shape).into_iter().zip(size(&state.shape_of(&holder.spec))).any(|(own, held)| own < held);
        let owner = volumes::volumes(state, shape).find_map(|volume| volume.holder.as_ref());
        let is_promised =
            all.moves.get(&hold.agent).zip(owner).is_some_and(|(moves, owner)| moves.contains(owner));
        (is_smaller && !is_promised).then_some(holder)
    }

    /// Whether the leader hears from the agent. The state learns of a loss only seconds later.
    pub(super) fn is_responsive(self, agent: &Agent) -> bool {
        self.context.is_none_or(|context| context.is_responsive(&agent.spec.agent_id))
    }

    /// Whether the agent is overcommitted, and its real use is high.
    pub(super) fn is_busy(self, agent: &Agent) -> bool {
        self.context.is_some_and(|context| context.is_busy(&agent.spec.agent_id))
    }

    /// Whether a drain may stop a sandbox because of this agent's capacity.
    pub(super) fn allow_move(self, state: &State, agent: &Agent, shape: &Shape) -> bool {
        self.context.is_none_or(|context| context.is_connected(&agent.spec.agent_id))
            && self.memory_source.is_none_or(|source| agent.restores_memory_of(source))
            && (shape.volumes.is_none() || self.arriving(state, agent, shape).len() < MAX_RESERVATIONS)
    }

    /// The sandboxes for which the agent keeps capacity, except the one that has this shape's volumes.
    fn arriving<'s>(self, state: &'s State, agent: &Agent, shape: &Shape) -> Vec<&'s Sandbox> {
        let Some(ids) = self.reservations.and_then(|all| all.moves.get(&agent.spec.agent_id)) else {
            return Vec::new();
        };
        let is_other = |other: &&Sandbox| {
            let spec = &other.spec.template;
            (spec.volumes != shape.volumes || spec.layer != shape.layer) && state.is_moving(other)
        };
        ids.iter().filter_map(|id| state.sandbox(id)).filter(is_other).collect()
    }

    /// None if the agent keeps no capacity for other sandboxes.
    pub(super) fn reserved(self, state: &State, agent: &Agent, shape: &Shape) -> Option<Reserved> {
        let mut reserved = None;
        for sandbox in self.arriving(state, agent, shape).into_iter().chain(self.holder(state, agent, shape))
        {
            let Reserved { agent, volumes: taken } = reserved
                .get_or_insert_with(|| Reserved { agent: agent.clone(), volumes: VolumeSpace::default() });
            let shape = state.shape_of(&sandbox.spec);
            agent.allocated = agent.allocated.plus(Capacity::of(agent.spec.reserved_by(&shape)));
            // A holder gets the slot of a sandbox that it waits for.
            agent.allocated.slots -= u64::from(!state.is_moving(sandbox));
            if let Ok(mode) = connectable(agent, &shape) {
                let ports = connect(agent, mode, &shape.ports, &shape.network, 0).ports;
                agent.ports.extend(ports.iter().map(|published| published.host_port));
            }
            let devices = kept_devices(agent, shape.devices());
            agent.held_devices.extend(devices);
            *taken = taken.plus(volumes::missing(state, agent, &shape));
        }
        reserved
    }

    /// The agent's access to the store. It counts as available if the agent has nothing to download, or is too old to
    /// check it.
    pub(super) fn store_access(self, state: &State, agent: &Agent, shape: &Shape) -> StoreStatus {
        let Some(context) = self.context else { return StoreStatus::Available };
        let id = &agent.spec.agent_id;
        let is_prepared = |volume: &Volume| {
            volume.checkpoints == 0
                && volume.snapshot.as_ref().is_some_and(|(snapshot, _)| context.has_clones(id, *snapshot))
        };
        let needs_download = |volume: &Volume| match volume.pinned_to() {
            Some(pinned_to) => self.is_move && pinned_to != id,
            None => volume.head.is_some() && volume.cached_on.as_ref() != Some(id) && !is_prepared(volume),
        };
        if volumes::volumes(state, shape).any(needs_download)
            && agent.spec.has_feature(Capabilities::STORE_CHECK)
        {
            context.store_access(id)
        } else {
            StoreStatus::Available
        }
    }
}

/// The free devices that an agent keeps for a sandbox. While they are too few, it keeps all that could serve.
fn kept_devices(agent: &Agent, requests: &[DeviceRequest]) -> Vec<SmolStr> {
    agent.choose_devices(requests).unwrap_or_else(|_| {
        let could_serve = |name: &&SmolStr| requests.iter().any(|request| request.accepts(kind_of(name)));
        agent.free_devices().filter(could_serve).cloned().collect()
    })
}
