//! The resources that an agent has nearly run out of.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A set of resources, which is never empty. An agent under pressure gets no new sandboxes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pressure(u32);

impl Pressure {
    /// The names of the resources. Each position is a stored bit, so the list is append-only.
    pub const RESOURCES: &[&str] = &["memory", "disk", "inodes"];

    /// Ignores unknown names. None: there is no pressure.
    pub fn of(names: &[impl AsRef<str>]) -> Option<Self> {
        let bits =
            names.iter().filter_map(|name| Self::RESOURCES.iter().position(|known| *known == name.as_ref()));
        bits.map(|bit| 1_u32 << bit).reduce(|all, one| all | one).map(Self)
    }

    /// The names of its resources.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Self::RESOURCES
            .iter()
            .enumerate()
            .filter(move |(bit, _)| self.0 & (1_u32 << *bit) != 0)
            .map(|(_, name)| *name)
    }
}

impl fmt::Display for Pressure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "short of {}", self.names().collect::<Vec<_>>().join(" and "))
    }
}
