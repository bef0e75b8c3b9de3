//! The service that agents connect to. Every agent dials every control node; a control node never dials an agent.
//!
//! Each connection has one task (`session`), which runs the applier's worker while this node leads.

mod admission;
mod claims;
mod egress_audit;
mod gate;
mod goodbye;
mod hello;
pub mod members;
mod pace;
pub mod prefetch;
mod service;
mod session;

pub use gate::AgentGate;
pub use sandkeeper_control_leader::sessions::{Dirty, MAX_TUNNELS, Session, Sessions, Turns};
