//! Explains why no agent of a pool can take a sandbox, by counting the agents that each reason rules out.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::constraints::Constraints;
use super::fit::{Misfit, check_capacity, fit, fit_volumes};
use crate::encoding::tags;
use crate::fleet::capabilities::{Missing, MissingCapability};
use crate::spec::shared_spec::Shape;
use crate::state::{Agent, State};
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
    /// With too few free devices, if any.
    #[serde(with = "tags::Devices")]
    pub devices: Option<usize>,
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
            (self.devices.unwrap_or(0), "with too few free devices"),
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

/// Like [`shortage_under`], from the state alone.
pub(crate) fn shortage(state: &State, shape: &Shape) -> Shortage {
    shortage_under(state, shape, Constraints::default())
}

/// Explains why no agent would take the shape even without its sandboxes, so that the caller does not retry.
pub(crate) fn shortage_when_empty(state: &State, shape: &Shape) -> Shortage {
    let Shortage { pool, agents, waiting, missing, .. } = shortage(state, shape);
    let mut shortage = Shortage { pool, agents, missing, waiting, ..Shortage::default() };
    for agent in state.agents().filter(|agent| agent.spec.pool == shape.pool) {
        match check_capacity(&agent.clone().without_derived(), shape) {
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

/// Explains why [`super::place`] found no agent.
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
    // `missing` is a tagged field, which the nodes of an older cluster cannot decode.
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
    if let Missing::HostDir(name) = missing
        && let Some(needs) = &shape.host_dirs
    {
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
            Misfit::Devices => *self.devices.get_or_insert(0) += 1,
            Misfit::NoVolumes => self.volumes.get_or_insert_default().unsupported += 1,
            Misfit::Disk => self.volumes.get_or_insert_default().disk += 1,
            Misfit::Pinned => self.volumes.get_or_insert_default().pinned += 1,
        }
    }
}
