//! The records of agents, and what the state derives about the fleet.

pub(super) mod agent;
pub(super) mod devices;
pub(super) mod mass_loss;
pub(super) mod pool_demand;
