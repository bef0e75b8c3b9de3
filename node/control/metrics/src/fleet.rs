//! The metrics of the agents, their capacity and their devices, which are computed at each scrape.

use prometheus_client::registry::Registry;
use sandkeeper_statemachine::{AgentStatus, Capacity, Pressure, Resources, State};

use crate::labels::{Number, Numbers, set};

#[derive(Default)]
pub(crate) struct FleetMetrics {
    agents: Numbers,
    agents_cordoned: Number,
    agents_under_pressure: Numbers,
    agents_busy: Number,
    capacity_total: Numbers,
    capacity_allocated: Numbers,
    capacity_free: Numbers,
    capacity_limits: Numbers,
    devices_offered: Number,
    devices_held: Number,
}

impl FleetMetrics {
    pub(crate) fn register(&self, to: &mut Registry) {
        to.register("agents", "Agents in the state, by status", self.agents.clone());
        to.register(
            "agents_cordoned",
            "Cordoned agents, which receive no new sandboxes",
            self.agents_cordoned.clone(),
        );
        to.register(
            "agents_under_pressure",
            "Agents that receive no new sandboxes because they are short of this resource",
            self.agents_under_pressure.clone(),
        );
        to.register(
            "agents_busy",
            "Overcommitted agents that report a high use of CPU or memory to this node",
            self.agents_busy.clone(),
        );
        to.register("capacity", "Total capacity of all agents, by resource", self.capacity_total.clone());
        to.register("capacity_total", "Deprecated name of sandkeeper_capacity", self.capacity_total.clone());
        to.register(
            "capacity_allocated",
            "Capacity that allocations reserve, by resource",
            self.capacity_allocated.clone(),
        );
        to.register(
            "capacity_free",
            "Capacity available to new sandboxes, by resource",
            self.capacity_free.clone(),
        );
        to.register(
            "capacity_limits",
            "Sum of the limits of all allocations, by resource; more than the allocated capacity with overcommit",
            self.capacity_limits.clone(),
        );
        to.register(
            "devices_offered",
            "Devices that agents offer, free or held",
            self.devices_offered.clone(),
        );
        to.register("devices_held", "Devices that sandboxes hold", self.devices_held.clone());
    }

    pub(crate) fn compute(&self, state: &State, busy_agents: usize) {
        self.agents_busy.set(busy_agents as u64);
        let lost = state.agents().filter(|agent| agent.status == AgentStatus::Lost).count() as u64;
        set(&self.agents, "status", "READY", state.agent_count() as u64 - lost);
        set(&self.agents, "status", "LOST", lost);
        self.agents_cordoned.set(state.agents().filter(|agent| agent.cordoned).count() as u64);
        let short: Vec<_> =
            state.agents().filter_map(|agent| agent.pressure).flat_map(Pressure::names).collect();
        for &resource in Pressure::RESOURCES {
            let agents = short.iter().filter(|name| **name == resource).count();
            set(&self.agents_under_pressure, "resource", resource, agents as u64);
        }
        let capacity = state.capacity();
        let disk = state.disk_capacity();
        set_capacity(&self.capacity_total, capacity.total, disk.total);
        set_capacity(&self.capacity_allocated, capacity.allocated, disk.allocated);
        set_capacity(&self.capacity_free, capacity.free, disk.free);
        let limits = |amount: fn(Resources) -> u64| {
            state.agents().map(|agent| amount(agent.limits)).fold(0, u64::saturating_add)
        };
        set(&self.capacity_limits, "resource", "cpu_millis", limits(|sum| sum.cpu_millis));
        set(&self.capacity_limits, "resource", "memory_bytes", limits(|sum| sum.memory_bytes));
        let devices: Vec<_> = state.agents().flat_map(|agent| state.devices_of(agent)).collect();
        self.devices_offered.set(devices.iter().filter(|device| !device.is_missing).count() as u64);
        self.devices_held.set(devices.iter().filter(|device| device.holder.is_some()).count() as u64);
    }
}

fn set_capacity(family: &Numbers, capacity: Capacity, disk_bytes: u64) {
    set(family, "resource", "slots", capacity.slots);
    set(family, "resource", "cpu_millis", capacity.cpu_millis);
    set(family, "resource", "memory_bytes", capacity.memory_bytes);
    set(family, "resource", "disk_bytes", disk_bytes);
}
