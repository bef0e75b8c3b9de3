//! What a sandbox records about its wait, beyond being PENDING.

use serde::{Deserialize, Serialize};

use crate::encoding::tags;
use crate::values::resources::Resources;

/// The terms of a sandbox's wait. The default is a plain wait for capacity, and is not stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// Set while it waits for its namespace's quota. It uses none of these amounts yet, and is offered no agent.
    pub(crate) quota: Option<Need>,
    /// Set if its request has a queue timeout.
    pub(crate) undo: Option<Undo>,
}

impl Wait {
    pub(crate) fn stored(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }
}

/// What a sandbox adds to the usage of its namespace when the quota admits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Need {
    /// A sandbox that is started again counts as a sandbox already.
    pub is_new: bool,
    pub resources: Resources,
    /// The number of its devices, unless that is 0.
    #[serde(with = "tags::Devices")]
    pub devices: Option<u64>,
    /// The sizes of the volumes that were created with a new sandbox.
    pub storage_bytes: u64,
}

/// How a request is undone if it waits in vain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Undo {
    /// The sandbox is [provisional](crate::Status::is_provisional).
    Remove,
    /// The sandbox is stopped again, and keeps its saved memory.
    Stop,
    /// The sandbox was idle, and is stopped again with its saved memory. Its next use wakes it.
    Idle,
}
