//! Internal to Sandkeeper: any release may change it.

pub use sandkeeper_control_consensus::metrics::*;
