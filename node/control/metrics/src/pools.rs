//! The metrics for an autoscaler: what waits for each pool of agents, and how many of its agents are empty.

use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use sandkeeper_statemachine::{PoolDemand, State};

use crate::labels::Number;

/// The most pools that get a label of their own.
const MAX_POOLS: usize = 256;
const DEFAULT_POOL: &str = "default";
/// The label of all further pools, and of those without agents, whose names users choose. No pool can have this name.
const OTHER_POOLS: &str = "_other";

type Gauges<const LABELS: usize> = Family<[(&'static str, String); LABELS], Number>;

#[derive(Default)]
pub(crate) struct PoolMetrics {
    waiting: Gauges<2>,
    agents: Gauges<1>,
    empty_agents: Gauges<1>,
    waiting_for_quota: Number,
}

impl PoolMetrics {
    pub(crate) fn register(&self, to: &mut Registry) {
        to.register(
            "pool_waiting",
            "What the sandboxes that wait for capacity would reserve, by pool and resource",
            self.waiting.clone(),
        );
        to.register("pool_agents", "Registered agents, by pool", self.agents.clone());
        to.register(
            "pool_empty_agents",
            "Ready agents without a sandbox, by pool",
            self.empty_agents.clone(),
        );
        to.register(
            "sandboxes_waiting_for_quota",
            "Pending sandboxes that their quota has not admitted yet",
            self.waiting_for_quota.clone(),
        );
    }

    pub(crate) fn compute(&self, state: &State) {
        self.waiting_for_quota.set(state.count_waiting_for_quota());
        self.waiting.clear();
        self.agents.clear();
        self.empty_agents.clear();
        for pool in [DEFAULT_POOL, OTHER_POOLS] {
            self.add(pool, PoolDemand::default());
        }
        for (index, (pool, demand)) in state.pool_demands().enumerate() {
            let is_named = pool.as_str() == DEFAULT_POOL || (demand.agents > 0 && index < MAX_POOLS);
            self.add(if is_named { pool.as_str() } else { OTHER_POOLS }, demand);
        }
    }

    fn add(&self, pool: &str, PoolDemand { waiting, agents, empty_agents, .. }: PoolDemand) {
        let pool = || ("pool", pool.to_owned());
        self.agents.get_or_create(&[pool()]).inc_by(agents as u64);
        self.empty_agents.get_or_create(&[pool()]).inc_by(empty_agents as u64);
        for (resource, amount) in [
            ("slots", waiting.slots),
            ("cpu_millis", waiting.cpu_millis),
            ("memory_bytes", waiting.memory_bytes),
        ] {
            self.waiting.get_or_create(&[pool(), ("resource", resource.to_owned())]).inc_by(amount);
        }
    }
}
