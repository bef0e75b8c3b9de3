//! Networks and host ports: what a sandbox requests, and what its allocation gets.
//!
//! A host port is capacity, like CPU and memory. An allocation holds its ports until it is released, and no two
//! allocations on an agent hold the same port. The leader chooses the ports and records them in the event.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The network mode of a sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NetworkMode {
    /// No network. Its ports are not reachable from outside.
    None,
    /// It shares its agent's network. Each sandbox port is the same port on the host.
    Host,
    /// It has a network of its own, and its ports are published on ports of the host.
    Bridge,
}

/// A sandbox's network request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Network {
    /// None: the default of the assigned agent.
    pub mode: Option<NetworkMode>,
    /// Fixed host ports for some of its ports. The mode determines the others.
    pub host_ports: BTreeMap<u16, u16>,
}

/// An inclusive range of host ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRange {
    /// The lowest.
    pub first: u16,
    /// The highest.
    pub last: u16,
}

impl Default for PortRange {
    /// Above the ports of well-known services, and below Linux's ephemeral ports (32768 and up).
    fn default() -> Self {
        Self { first: 20_000, last: 29_999 }
    }
}

impl PortRange {
    /// How many ports there are.
    pub(crate) fn len(self) -> usize {
        usize::from(self.last - self.first) + 1
    }

    pub(crate) fn contains(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }

    /// Iterates over all ports once, starting at offset `start` and wrapping around.
    pub(crate) fn ports_from(self, start: u64) -> impl Iterator<Item = u16> {
        let start = (start % self.len() as u64) as usize;
        (self.first..=self.last).cycle().skip(start).take(self.len())
    }
}

/// A sandbox port and its host port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The port inside the sandbox.
    pub port: u16,
    /// The port on the agent's host.
    pub host_port: u16,
}

/// The network mode and host ports of an allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The network mode.
    pub mode: NetworkMode,
    /// In the order in which the sandbox names its ports.
    pub ports: Box<[PublishedPort]>,
}
