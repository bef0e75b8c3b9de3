//! The names and units that control nodes, agents, gateways and clients agree on. Internal to Sandkeeper: any release
//! may change it.
//!
//! Each name is declared here once, and the architecture test forbids copies. The crate touches nothing, so the state
//! machine can use it.

pub mod capabilities;
pub mod fields;
pub mod labels;
pub mod limits;
pub mod nanos;
pub mod ports;
pub mod previews;
pub mod tokens;
