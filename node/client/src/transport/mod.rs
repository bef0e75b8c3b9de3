//! What carries a call: the connections to each node, their credentials, and the choice and pacing of their use.

pub(crate) mod balancer;
pub(crate) mod connections;
pub(crate) mod metadata;
pub(crate) mod multiplex;
pub(crate) mod open_tasks;
pub(crate) mod resume_turns;
pub(crate) mod stubs;
pub(crate) mod tls;
