//! Who caused an event.

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::ids::AgentId;

/// Who caused an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Actor {
    /// A caller of the API, by the name or address that the API knows.
    Client(SmolStr),
    /// An agent reported it.
    Agent(AgentId),
    /// The control plane itself: expiry, loss of agents, housekeeping.
    Leader,
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(name) => write!(f, "client {name}"),
            Self::Agent(id) => write!(f, "agent {id}"),
            Self::Leader => f.write_str("control plane"),
        }
    }
}
