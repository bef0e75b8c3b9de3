//! The retry loops: `attempts` has the policy, and the others apply it to unary calls and to calls that need an agent.

pub(crate) mod agent_call;
pub(crate) mod attempts;
pub(crate) mod unary;
