//! What an allocation holds, where that does not follow from the sandbox's spec.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::values::resources::Resources;

/// The reservation and the devices of an allocation. The leader chooses them and records them in the event. The default
/// reserves the limits in full and has no devices.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Allotment {
    /// What it takes of its agent's CPU and memory. None: its limits.
    pub reservation: Option<Resources>,
    /// The CDI names of its devices.
    pub devices: Vec<SmolStr>,
}

impl Allotment {
    /// The form that events and records store, which has no bytes for the default.
    pub(crate) fn stored(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }
}
