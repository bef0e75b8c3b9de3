//! Who caused an event.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::Principal;
use crate::values::ids::AgentId;
use crate::version::SECURITY_SINCE;

/// Who caused an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Actor {
    /// A caller without credentials, by its address or the name that it claims.
    Client(SmolStr),
    /// An agent reported it.
    Agent(AgentId),
    /// The control plane itself: expiry, loss of agents, housekeeping.
    Leader,
    /// In an event: an authenticated caller, as [`Principal`] displays it.
    Authenticated(SmolStr),
    /// In a request: an authenticated caller. Its events have [`Self::Authenticated`].
    Principal(Arc<Principal>),
}

impl Actor {
    /// The principal of an authenticated request.
    pub fn principal(&self) -> Option<&Arc<Principal>> {
        match self {
            Self::Principal(principal) => Some(principal),
            _ => None,
        }
    }

    pub(crate) fn min_cluster_version(&self) -> u32 {
        match self {
            Self::Client(_) | Self::Agent(_) | Self::Leader => 0,
            Self::Authenticated(_) | Self::Principal(_) => SECURITY_SINCE,
        }
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(name) => write!(f, "client {name}"),
            Self::Agent(id) => write!(f, "agent {id}"),
            Self::Leader => f.write_str("control plane"),
            Self::Authenticated(text) => f.write_str(text),
            Self::Principal(principal) => principal.fmt(f),
        }
    }
}
