//! What agents report about themselves: their capacity, capabilities and pressure.

pub(crate) mod agent_spec;
pub(crate) mod capabilities;
pub(crate) mod pressure;
