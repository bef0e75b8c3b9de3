//! Networks and host ports: what a sandbox asks for, and what an allocation gets of its agent.
//!
//! A host port is capacity like CPU and memory: an allocation holds those that it was given until it is released, and no
//! two allocations of an agent ever hold the same. Which ones they are is chosen by the leader and stands in the event.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// How a sandbox is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NetworkMode {
    /// Not at all: no port of it is reached from outside.
    None,
    /// It shares its agent's network: a port of it is that port of the host.
    Host,
    /// It has a network of its own, and its ports are published on ports of the host.
    Bridge,
}

/// What a sandbox asks of the network.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Network {
    /// None: the default of the agent that gets it.
    pub mode: Option<NetworkMode>,
    /// The host's port for some of its ports. The others get what the mode gives.
    pub host_ports: BTreeMap<u16, u16>,
}

/// Ports of a host, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRange {
    /// The lowest.
    pub first: u16,
    /// The highest.
    pub last: u16,
}

impl Default for PortRange {
    /// Below the ports that Linux gives to outgoing connections (32768 and up), and above what services are known by.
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

    /// All of them, once, beginning with the `start`th.
    pub(crate) fn from(self, start: u64) -> impl Iterator<Item = u16> {
        let start = (start % self.len() as u64) as usize;
        (self.first..=self.last).cycle().skip(start).take(self.len())
    }
}

/// A port of a sandbox, and where it is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Inside of the sandbox.
    pub port: u16,
    /// On its agent's host.
    pub host_port: u16,
}

/// What an allocation has of its agent's network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// How the sandbox is connected.
    pub mode: NetworkMode,
    /// In the order in which the sandbox names its ports.
    pub ports: Box<[PublishedPort]>,
}
