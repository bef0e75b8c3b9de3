//! What an autoscaler needs to know about each pool of agents.

use crate::spec::SandboxSpec;
use crate::state::State;
use crate::values::ids::Label;
use crate::values::resources::{Capacity, Resources};

/// The demand for a pool's agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PoolDemand {
    /// What the sandboxes that wait for capacity would reserve. Those that wait for their quota are left out.
    pub waiting: Capacity,
    /// The registered agents.
    pub agents: usize,
    /// The READY agents that hold no allocation.
    pub empty_agents: usize,
}

impl State {
    /// The pools that have agents, and then those that only have waiting sandboxes.
    pub fn pool_demands(&self) -> impl Iterator<Item = (&Label, PoolDemand)> {
        let without_agents = self.waiting_counts.keys().filter(|name| !self.pools.contains_key(*name));
        self.pools.keys().chain(without_agents).map(|name| {
            let pool = self.pool(name);
            let waiting = self.waiting_demand(name);
            (name, PoolDemand { waiting, agents: pool.agents, empty_agents: pool.empty })
        })
    }

    /// What the queues of a pool would reserve.
    fn waiting_demand(&self, pool: &Label) -> Capacity {
        let mut sum = Capacity::default();
        for (sandbox, length) in self.queue_samples(pool) {
            let each = self.expected_reservation(&sandbox.spec);
            let count = length as u64;
            // A damaged snapshot may have any amounts, so the sums saturate.
            sum.slots += count;
            sum.cpu_millis = sum.cpu_millis.saturating_add(each.cpu_millis.saturating_mul(count));
            sum.memory_bytes = sum.memory_bytes.saturating_add(each.memory_bytes.saturating_mul(count));
        }
        sum
    }

    /// What a sandbox would reserve on a further agent, which presumably resembles those that could run it.
    fn expected_reservation(&self, spec: &SandboxSpec) -> Resources {
        let shape = self.shape_of(spec);
        let Some(ratios) = shape.overcommit else { return shape.resources };
        let ratios = match self.agents().find(|agent| agent.spec.could_run(&shape)) {
            Some(agent) => agent.spec.ratios_for(&shape),
            None if self.runs_as_vm(&spec.template) => ratios.for_virtual_machine(),
            None => ratios,
        };
        ratios.reserve(shape.resources)
    }
}
