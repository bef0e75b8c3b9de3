//! Placement: which agent gets a sandbox.
//!
//! An agent fits if it is READY, not cordoned, in the pool, matches the selector, and supports the sandbox and its
//! network mode. It also needs a free slot and enough CPU, memory, disk space and host ports. A pinned volume or
//! layer allows only its own agent. Placement prefers responsive agents, among them the one that has the volumes, then those that have
//! the image, and then follows the leader's [`Placement`]. The leader's [`Constraints`] rule out further agents.

mod constraints;
mod eviction;
mod lacks;
mod ports;
mod volumes;

use std::fmt;

use serde::{Deserialize, Serialize};

pub(crate) use self::constraints::Constraints;
pub(crate) use self::eviction::{fits_after_evictions, fits_without, instances_to_evict};
pub(crate) use self::lacks::lacks;
use self::ports::Obstacle;
pub(crate) use self::ports::{connect, connectable, network_on};
use crate::context::{DecisionContext, Placement, StoreStatus};
use crate::encoding::tags;
use crate::fleet::capabilities::{Missing, MissingCapability};
use crate::spec::shared_spec::{Shape, SharedSpec};
use crate::state::{Agent, Sandbox, State};
use crate::values::ids::AgentId;
use crate::values::resources::Resources;
use crate::version::MISSING_CAPABILITY_SINCE;

/// Why no agent had capacity: the number of agents ruled out for each reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortage {
    /// The requested pool.
    pub pool: String,
    /// Agents of the pool.
    pub agents: usize,
    /// Lost, cordoned or under pressure.
    pub unavailable: usize,
    /// How many of those are under pressure, if any.
    #[serde(with = "tags::Pressure")]
    pub under_pressure: Option<usize>,
    /// Without the labels of the selector.
    pub labels: usize,
    /// Lacking a capability: they run no images, require an image, or lack the runtime class.
    pub runtime: usize,
    /// Too small even when empty.
    pub small: usize,
    /// Without a free slot.
    pub slots: usize,
    /// Set if the free capacity of an agent is held for a larger sandbox.
    #[serde(with = "tags::HeldCapacity")]
    pub held: Option<()>,
    /// With too little CPU left.
    pub cpu: usize,
    /// With too little memory left.
    pub memory: usize,
    /// Without the requested network mode.
    pub network: usize,
    /// With one of the ports taken, or too few left.
    pub ports: usize,
    /// That cannot take its volumes. None if no agent fails for that reason.
    #[serde(with = "tags::VolumeShortage")]
    pub volumes: Option<VolumeShortage>,
    /// What to add to the pool, if each of its agents lacks a capability.
    #[serde(with = "tags::MissingCapability")]
    pub missing: Option<Box<MissingCapability>>,
    /// The sandboxes of the same shape that are ahead in the queue.
    pub waiting: usize,
}

/// How many agents cannot take a sandbox's volumes, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeShortage {
    /// Without the capability.
    pub unsupported: usize,
    /// With too little disk capacity left.
    pub disk: usize,
    /// Ruled out because a volume is pinned to another agent.
    pub pinned: usize,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.agents == 0 {
            return write!(f, "pool {:?} has no agents", self.pool);
        }
        if let Some(missing) = &self.missing {
            let MissingCapability { name, remedy } = &**missing;
            return write!(f, "it needs the capability {name:?} in pool {:?}; {remedy}", self.pool);
        }
        let volumes = self.volumes.unwrap_or_default();
        let under_pressure = self.under_pressure.unwrap_or(0);
        let parts = [
            (self.unavailable.saturating_sub(under_pressure), "lost or cordoned"),
            (under_pressure, "under memory or disk pressure"),
            (self.labels, "without the requested labels"),
            (self.runtime, "whose runtime cannot run it (check the image and the runtime class)"),
            (self.small, "with insufficient total capacity"),
            (self.slots, "with no free slot"),
            (self.cpu, "with insufficient free CPU"),
            (self.memory, "with insufficient free memory"),
            (usize::from(self.held.is_some()), "whose free capacity is held for a larger sandbox"),
            (self.network, "without the requested network"),
            (self.ports, "with a port conflict"),
            (volumes.unsupported, "without support for volumes (an agent needs root for them)"),
            (volumes.disk, "with insufficient free disk capacity"),
            (volumes.pinned, "ruled out because a volume is pinned to another agent"),
        ];
        write!(
            f,
            "of {} agent{} in pool {:?}:",
            self.agents,
            if self.agents == 1 { "" } else { "s" },
            self.pool
        )?;
        let mut separator = " ";
        for (count, what) in parts.into_iter().filter(|(count, _)| *count > 0) {
            write!(f, "{separator}{count} {what}")?;
            separator = ", ";
        }
        if self.waiting > 0 {
            write!(f, "{separator}{} with the same requirements already waiting", self.waiting)?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Misfit {
    Unavailable,
    Labels,
    Runtime,
    Small,
    Slots,
    Cpu,
    Memory,
    Network,
    Ports,
    NoVolumes,
    Disk,
    Pinned,
    Held,
    /// It has everything else, but would have to download a volume and is not known to reach the store.
    Store,
}

fn fit(state: &State, agent: &Agent, shape: &Shape, constraints: Constraints<'_>) -> Result<(), Misfit> {
    fit_without_volumes(agent, shape)?;
    fit_volumes(state, agent, shape, constraints.is_move)?;
    if constraints.is_move && !constraints.allow_move(state, agent, shape) {
        return Err(Misfit::Unavailable);
    }
    fit_beside_reserved(state, agent, shape, constraints)
        .map_err(|misfit| constraints.holder(state, agent, shape).map_or(misfit, |_| Misfit::Held))?;
    match constraints.store_access(state, agent, shape) {
        StoreStatus::Available => Ok(()),
        _ => Err(Misfit::Store),
    }
}

fn fit_beside_reserved(
    state: &State,
    agent: &Agent,
    shape: &Shape,
    constraints: Constraints<'_>,
) -> Result<(), Misfit> {
    let Some(reserved) = constraints.reserved(state, agent, shape) else { return Ok(()) };
    has_room(&reserved.agent, shape)?;
    if volumes::have_space(state, agent, shape, reserved.volumes) { Ok(()) } else { Err(Misfit::Disk) }
}

fn fit_volumes(state: &State, agent: &Agent, shape: &Shape, ignore_pins: bool) -> Result<(), Misfit> {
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
    } else if agent.spec.disk_bytes.is_some_and(|total| total < volumes::missing(state, agent, shape).0) {
        Err(Misfit::Small)
    } else if !volumes::have_space(state, agent, shape, (0, 0)) {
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
    let bears = |(key, value): (&str, &str)| agent.spec.labels.get(key) == Some(value);
    if !agent.schedulable() {
        Err(Misfit::Unavailable)
    } else if !shape.agent_selector.iter().all(bears) {
        Err(Misfit::Labels)
    } else {
        has_room(agent, shape)
    }
}

/// Whether the agent could take the shape if it were available and had no other sandbox.
pub(crate) fn fits_when_empty(state: &State, agent: &Agent, shape: &Shape) -> bool {
    agent.spec.labels.includes(&shape.agent_selector)
        && has_room(&agent.clone().without_derived(), shape).is_ok()
        && matches!(fit_volumes(state, agent, shape, true), Ok(()) | Err(Misfit::Disk))
}

/// Whether the shape lacks CPU, memory or disk space on the agent only because of its other sandboxes.
pub(crate) fn is_too_full(state: &State, agent: &Agent, shape: &Shape) -> bool {
    matches!(
        fit(state, agent, shape, Constraints::default()),
        Err(Misfit::Cpu | Misfit::Memory | Misfit::Disk)
    ) && !volumes::is_pinned_elsewhere(state, agent, shape)
        && fits_when_empty(state, agent, shape)
}

/// Whether one of these shapes fits on an agent once a sandbox has left it.
pub(crate) fn any_fits_after(
    state: &State,
    agent: &Agent,
    leaving: &Sandbox,
    mut shapes: impl Iterator<Item = Shape>,
) -> bool {
    let mut agent = agent.clone();
    eviction::release(&mut agent, leaving);
    shapes.any(|shape| fit(state, &agent, &shape, Constraints::default()).is_ok())
}

fn has_room(agent: &Agent, shape: &Shape) -> Result<(), Misfit> {
    let free = agent.free();
    let all = agent.spec.capacity;
    let Resources { cpu_millis, memory_bytes } = agent.spec.taken_by(shape.resources);
    if let Some(missing) = agent.spec.effective_capabilities().missing(shape) {
        Err(if missing == Missing::Volumes { Misfit::NoVolumes } else { Misfit::Runtime })
    } else if all.cpu_millis < cpu_millis || all.memory_bytes < memory_bytes {
        Err(Misfit::Small)
    } else if free.slots == 0 {
        Err(Misfit::Slots)
    } else if free.cpu_millis < cpu_millis {
        Err(Misfit::Cpu)
    } else if free.memory_bytes < memory_bytes {
        Err(Misfit::Memory)
    } else {
        match connectable(agent, shape) {
            Ok(_) => Ok(()),
            Err(Obstacle::Mode) => Err(Misfit::Network),
            Err(Obstacle::Ports) => Err(Misfit::Ports),
        }
    }
}

/// Describes what an agent lacks for this shape, whether or not it is schedulable.
pub(crate) fn lack_of_room(agent: &Agent, shape: &Shape) -> Option<&'static str> {
    match has_room(agent, shape) {
        Err(Misfit::Runtime | Misfit::NoVolumes) => Some("no suitable runtime"),
        Err(Misfit::Small) => Some("insufficient total capacity"),
        Err(Misfit::Slots) => Some("no free slot"),
        Err(Misfit::Cpu) => Some("insufficient free CPU"),
        Err(Misfit::Memory) => Some("insufficient free memory"),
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

/// If more agents have the image, only a rotating sample of this size is compared. The result is nearly as good.
const COMPARED_WITH_IMAGE: usize = 64;
/// If no sampled agent fits, this many of the pool's agents are searched, in strategy order. A longer search would cost
/// more than the cached image saves.
const SEARCHED_FOR_IMAGE: usize = 512;

/// The leader's preferences among agents that fit.
#[derive(Clone, Copy, Default)]
pub(crate) struct Preference<'a> {
    /// The agents that are known to have the image, sorted by name.
    pub with_image: Option<&'a [AgentId]>,
    pub strategy: Placement,
    /// The number of candidates to skip, wrapping around at the end.
    pub passed_over: u64,
    /// The sandbox can wait in a queue, which is better than a silent agent.
    pub can_wait: bool,
    pub constraints: Constraints<'a>,
}

impl<'a> Preference<'a> {
    /// For a sandbox of this spec.
    pub(crate) fn of(context: &'a dyn DecisionContext, spec: &SharedSpec) -> Self {
        let of_cluster = spec.root_image().map(crate::image_name::ClusterImage::name_on_agents);
        let image = of_cluster.as_ref().unwrap_or(&spec.image);
        Self {
            with_image: context.agents_with_image(image),
            strategy: context.strategy(),
            passed_over: 0,
            can_wait: false,
            constraints: Constraints::of(context),
        }
    }

    /// For a sandbox of this spec that is in a queue.
    pub(crate) fn of_queued(context: &'a dyn DecisionContext, spec: &SharedSpec) -> Self {
        Self { can_wait: true, ..Self::of(context, spec) }
    }

    /// Whether to take a silent agent if no other fits. It may only be restarting.
    fn accepts_silent(self, state: &State, shape: &Shape) -> bool {
        !self.can_wait || !responsive_agent_suits(state, shape, self.constraints)
    }

    /// The preference for a sandbox with this many refusals before the last one. Agents that cannot start anything stay
    /// empty, and would otherwise be tried first every time.
    pub(crate) fn after(self, refusals: u64) -> Self {
        let with_image = self.with_image.filter(|_| refusals == 0);
        Self { with_image, passed_over: refusals, ..self }
    }

    /// The lowest goes first.
    fn rank(self, agent: &Agent) -> u32 {
        match self.strategy {
            Placement::Spread => agent.load(),
            Placement::Binpack => u32::MAX - agent.load(),
        }
    }

    /// The first acceptable agent among a bounded number of the pool's ready agents.
    fn first<'s>(
        self,
        state: &'s State,
        shape: &Shape,
        most: usize,
        good: impl Fn(&&Agent) -> bool,
    ) -> Option<&'s Agent> {
        let all = || state.ready_agents(&shape.pool);
        let place = match self.passed_over {
            0 => 0,
            passed_over => passed_over as usize % all().filter(&good).count().max(1),
        };
        match self.strategy {
            Placement::Spread => all().take(most).filter(&good).nth(place),
            Placement::Binpack => all().rev().take(most).filter(&good).nth(place),
        }
    }
}

/// Whether a responsive agent can take the shape, now or when its sandboxes end.
pub(crate) fn responsive_agent_suits(state: &State, shape: &Shape, constraints: Constraints<'_>) -> bool {
    state.agents().filter(|agent| agent.spec.pool == shape.pool && agent.schedulable()).any(|agent| {
        constraints.is_responsive(agent)
            && (constraints.is_move || !volumes::is_pinned_elsewhere(state, agent, shape))
            && fits_when_empty(state, agent, shape)
    })
}

/// Chooses an agent other than `refused_by`.
pub(crate) fn place<'a>(
    state: &'a State,
    shape: &Shape,
    preferred: Preference<'_>,
    refused_by: Option<&AgentId>,
) -> Option<&'a Agent> {
    let is_allowed = |agent: &Agent| Some(&agent.spec.agent_id) != refused_by;
    let best = choose(state, shape, preferred, &is_allowed)?;
    if preferred.constraints.is_responsive(best) {
        return Some(best);
    }
    let is_responsive = |agent: &Agent| is_allowed(agent) && preferred.constraints.is_responsive(agent);
    choose(state, shape, preferred, &is_responsive)
        .or_else(|| preferred.accepts_silent(state, shape).then_some(best))
}

/// The best of the allowed agents that fit.
fn choose<'a>(
    state: &'a State,
    shape: &Shape,
    preferred: Preference<'_>,
    is_allowed: &dyn Fn(&Agent) -> bool,
) -> Option<&'a Agent> {
    let fits = |agent: &&Agent| is_allowed(agent) && fit(state, agent, shape, preferred.constraints).is_ok();
    let with_volumes = volumes::preferred(state, shape).and_then(|id| state.agent(id));
    if let Some(agent) = with_volumes.filter(|agent| agent.spec.pool == shape.pool && fits(agent)) {
        return Some(agent);
    }
    let with_image = preferred.with_image.and_then(|with_image| {
        let preferred = Preference { with_image: None, ..preferred };
        let compared =
            || choose_among(state, sample(with_image, state.revision()), shape, preferred, is_allowed);
        let has_it = |agent: &&Agent| with_image.binary_search(&agent.spec.agent_id).is_ok() && fits(agent);
        let searched = || preferred.first(state, shape, SEARCHED_FOR_IMAGE, has_it);
        match preferred.strategy {
            _ if with_image.len() <= COMPARED_WITH_IMAGE => compared(),
            Placement::Spread => compared().or_else(searched),
            // A sample would miss the fullest agents.
            Placement::Binpack => searched().or_else(compared),
        }
    });
    with_image.or_else(|| preferred.first(state, shape, usize::MAX, fits))
}

/// An ordered, evenly spread sample of up to [`COMPARED_WITH_IMAGE`] agents, selected by `turn`.
fn sample(all: &[AgentId], turn: u64) -> impl Iterator<Item = &AgentId> {
    let step = all.len().div_ceil(COMPARED_WITH_IMAGE).max(1);
    // Turns may have a constant stride. Multiplicative hashing (Knuth, The Art of Computer Programming 3, 6.4) still
    // spreads them.
    let first = (turn.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize % step;
    all.iter().skip(first).step_by(step)
}

/// Like [`place`], but chooses among `agents`, which are sorted by name.
pub(crate) fn place_on<'a, 'i>(
    state: &'a State,
    agents: impl IntoIterator<Item = &'i AgentId>,
    shape: &Shape,
    preferred: Preference<'_>,
    refused_by: Option<&AgentId>,
) -> Option<&'a Agent> {
    let is_allowed = |agent: &Agent| Some(&agent.spec.agent_id) != refused_by;
    choose_among(state, agents, shape, preferred, &is_allowed)
        .filter(|best| preferred.constraints.is_responsive(best) || preferred.accepts_silent(state, shape))
}

fn choose_among<'a, 'i>(
    state: &'a State,
    agents: impl IntoIterator<Item = &'i AgentId>,
    shape: &Shape,
    preferred: Preference<'_>,
    is_allowed: &dyn Fn(&Agent) -> bool,
) -> Option<&'a Agent> {
    let constraints = preferred.constraints;
    let lacks_it =
        |id: &AgentId| preferred.with_image.is_some_and(|with_image| with_image.binary_search(id).is_err());
    // min_by_key keeps the first of equals, so ties go to the first by name.
    agents
        .into_iter()
        .filter_map(|id| state.agent(id))
        .filter(|agent| agent.spec.pool == shape.pool && is_allowed(agent))
        .filter(|agent| fit(state, agent, shape, constraints).is_ok())
        .min_by_key(|agent| {
            (!constraints.is_responsive(agent), lacks_it(&agent.spec.agent_id), preferred.rank(agent))
        })
}

/// Like [`shortage_under`], from the state alone.
pub(crate) fn shortage(state: &State, shape: &Shape) -> Shortage {
    shortage_under(state, shape, Constraints::default())
}

/// Explains why no agent would take the shape even without its sandboxes, so that the caller does not retry.
pub(crate) fn shortage_when_empty(state: &State, shape: &Shape) -> Shortage {
    let Shortage { pool, agents, waiting, missing, .. } = shortage(state, shape);
    let mut shortage = Shortage { pool, agents, missing, waiting, ..Shortage::default() };
    for agent in state.agents().filter(|agent| agent.spec.pool == shape.pool) {
        match has_room(&agent.clone().without_derived(), shape) {
            // A drain or a failure does not change what an agent could ever take.
            _ if !agent.spec.labels.includes(&shape.agent_selector) => shortage.labels += 1,
            Err(misfit) => shortage.add(misfit),
            Ok(()) => {
                shortage.add(fit_volumes(state, agent, shape, true).err().unwrap_or(Misfit::Unavailable))
            }
        }
    }
    shortage
}

/// Explains why [`place`] found no agent.
pub(crate) fn shortage_under(state: &State, shape: &Shape, constraints: Constraints<'_>) -> Shortage {
    let mut shortage =
        Shortage { pool: shape.pool.to_string(), waiting: state.queue_length(shape), ..Shortage::default() };
    let pool = state.pool(&shape.pool);
    shortage.agents = pool.agents;
    shortage.under_pressure = Some(pool.under_pressure).filter(|count| *count > 0);
    if shape.agent_selector.is_empty() {
        // Unavailable agents and those without a free slot are already counted. Only the others need a scan, and a full
        // fleet has none.
        shortage.unavailable = pool.unavailable;
        shortage.slots = pool.agents - pool.unavailable - state.ready_count(&shape.pool);
        state.ready_agents(&shape.pool).for_each(|agent| shortage.count(state, agent, shape, constraints));
    } else {
        let of_pool = state.agents().filter(|agent| agent.spec.pool == shape.pool);
        of_pool.for_each(|agent| shortage.count(state, agent, shape, constraints));
    }
    let lacking = shortage.runtime + shortage.volumes.map_or(0, |volumes| volumes.unsupported);
    if lacking > 0 && state.cluster_version() >= MISSING_CAPABILITY_SINCE {
        shortage.missing =
            missing_everywhere(state, shape).map(|missing| Box::new(describe(state, shape, missing)));
    }
    shortage
}

/// Like [`Missing::describe`]. For a host directory, it lists those that the pool offers to the sandbox's namespace.
fn describe(state: &State, shape: &Shape, missing: Missing<'_>) -> MissingCapability {
    let mut described = missing.describe();
    if let (Missing::HostDir(name), Some(needs)) = (missing, &shape.host_dirs) {
        let of_pool = state.agents().filter(|agent| agent.spec.pool == shape.pool);
        described.remedy =
            needs.remedy(name, of_pool.map(|agent| agent.spec.effective_capabilities().host_dirs()));
    }
    described
}

/// What the closest agent lacks, unless some agent of the pool has all capabilities for this shape.
fn missing_everywhere<'a>(state: &State, shape: &'a Shape) -> Option<Missing<'a>> {
    let mut closest = None;
    for agent in state.agents().filter(|agent| agent.spec.pool == shape.pool) {
        closest = closest.max(Some(agent.spec.effective_capabilities().missing(shape)?));
    }
    closest
}

impl Shortage {
    /// The first words of a message about it.
    pub(crate) fn summary(&self) -> &'static str {
        if self.missing.is_some() { "no agent can run this sandbox" } else { "no agent has room" }
    }

    fn count(&mut self, state: &State, agent: &Agent, shape: &Shape, constraints: Constraints<'_>) {
        match fit(state, agent, shape, constraints) {
            Ok(()) => self.unavailable += usize::from(!constraints.is_responsive(agent)),
            Err(misfit) => self.add(misfit),
        }
    }

    fn add(&mut self, misfit: Misfit) {
        match misfit {
            Misfit::Unavailable | Misfit::Store => self.unavailable += 1,
            Misfit::Labels => self.labels += 1,
            Misfit::Runtime => self.runtime += 1,
            Misfit::Small => self.small += 1,
            Misfit::Slots => self.slots += 1,
            Misfit::Held => self.held = Some(()),
            Misfit::Cpu => self.cpu += 1,
            Misfit::Memory => self.memory += 1,
            Misfit::Network => self.network += 1,
            Misfit::Ports => self.ports += 1,
            Misfit::NoVolumes => self.volumes.get_or_insert_default().unsupported += 1,
            Misfit::Disk => self.volumes.get_or_insert_default().disk += 1,
            Misfit::Pinned => self.volumes.get_or_insert_default().pinned += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::command::{Command, CreateSandbox};
    use crate::fleet::agent_spec::AgentSpec;
    use crate::rejection::Rejection;
    use crate::tests::world::{World, agent, create, name as named};

    #[test]
    fn a_sandbox_goes_only_where_the_runtime_can_run_it() {
        let mut world = World::new();
        for runtime in ["process", "containerd"] {
            let spec = AgentSpec { runtime: runtime.into(), ..agent(runtime, 4) };
            world.must(Command::RegisterAgent(Box::new(spec)));
        }
        let of_image = |name: &str, image: &str| {
            let CreateSandbox { mut spec, .. } = create(name);
            spec.template_mut().image = image.to_owned();
            Command::CreateSandbox(Box::new(CreateSandbox { spec, ..create(name) }))
        };
        for (name, image, runtime) in
            [("a", "busybox", "containerd"), ("b", "", "process"), ("c", "", "process")]
        {
            world.must(of_image(name, image));
            let sandbox = world.state.sandbox_named(&named(name)).unwrap();
            assert_eq!(sandbox.status.agent.as_ref().unwrap().as_str(), runtime, "{name}");
        }
        world.must(Command::CordonAgent { agent: "containerd".parse().unwrap(), reason: String::new() });
        let Err(Rejection::NoCapacity(shortage)) = world.give(of_image("d", "busybox")) else {
            panic!("it has room")
        };
        assert_eq!((shortage.agents, shortage.unavailable, shortage.runtime), (2, 1, 1), "{shortage}");
    }

    #[test]
    fn sampling_reaches_every_agent_with_the_image() {
        for len in [0, 1, 64, 65, 1000] {
            let all: Vec<AgentId> = (0..len).map(|number| format!("a{number:04}").parse().unwrap()).collect();
            let mut seen = BTreeSet::new();
            for turn in (0..1000).step_by(2) {
                let some: Vec<_> = sample(&all, turn).collect();
                assert!(some.len() <= COMPARED_WITH_IMAGE && some.is_sorted());
                seen.extend(some);
            }
            assert_eq!(seen.len(), len);
        }
    }
}
