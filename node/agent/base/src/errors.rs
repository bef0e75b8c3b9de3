//! The errors that several parts of an agent return.

use crate::message_error;

message_error! {
    /// The agent declines a sandbox, because its spec is invalid or needs something that this agent lacks.
    pub struct SpecRefusal;
}

message_error! {
    /// A check has found that this host cannot provide what the agent's settings ask for.
    pub struct HostProblem;
}
