//! Metrics endpoints and OpenTelemetry traces, shared by control nodes, agents and gateways.

pub mod endpoint;
pub mod exposition;
pub mod metrics;
mod process;
pub mod trace;
