//! What an autoscaler needs to know about each pool of agents.

use crate::spec::shared_spec::SharedSpec;
use crate::state::State;
use crate::values::ids::Label;
use crate::values::resources::Capacity;

/// The demand for a pool's agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PoolDemand {
    /// What the sandboxes that wait for capacity request. Those that wait for their quota are left out.
    pub waiting: Capacity,
    /// The registered agents.
    pub agents: usize,
    /// The READY agents that hold no allocation.
    pub empty_agents: usize,
}

impl State {
    /// The pools that have agents, and then those that only have waiting sandboxes.
    pub fn pool_demands(&self) -> impl Iterator<Item = (&Label, PoolDemand)> {
        let without_agents = self.waiting_demand.keys().filter(|name| !self.pools.contains_key(*name));
        self.pools.keys().chain(without_agents).map(|name| {
            let pool = self.pool(name);
            let waiting = self.waiting_demand.get(name).copied().unwrap_or_default();
            (name, PoolDemand { waiting, agents: pool.agents, empty_agents: pool.empty })
        })
    }

    /// Counts a sandbox that joins or leaves a queue for capacity.
    pub(in crate::state) fn count_waiting_demand(&mut self, spec: &SharedSpec, joins: bool) {
        // A damaged snapshot may have any amounts, so the sums wrap.
        let count = if joins { u64::wrapping_add } else { u64::wrapping_sub };
        let sum = self.waiting_demand.entry(spec.pool.clone()).or_default();
        sum.slots = count(sum.slots, 1);
        sum.cpu_millis = count(sum.cpu_millis, spec.resources.cpu_millis);
        sum.memory_bytes = count(sum.memory_bytes, spec.resources.memory_bytes);
        if sum.slots == 0 {
            self.waiting_demand.remove(&spec.pool);
        }
    }
}
