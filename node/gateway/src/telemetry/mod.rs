//! What the gateway records about requests: audit lines and metrics.

pub(crate) mod audit;
pub(crate) mod metrics;
