//! The commands that show and manage agents.

pub mod agent_view;
pub mod agents;
pub mod capacity;
pub mod drain;
pub mod unknown;
