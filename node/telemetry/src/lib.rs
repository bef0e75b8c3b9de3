//! Metrics endpoints, OpenTelemetry traces and the audit log, shared by control nodes, agents and gateways.

pub mod audit;
pub mod endpoint;
pub mod exposition;
pub mod metrics;
mod process;
pub mod trace;
