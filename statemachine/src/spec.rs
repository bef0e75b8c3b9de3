//! What is asked for: of a sandbox, and what an agent offers.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::ids::{AgentId, Incarnation, Label, RequestId, SandboxName};
use crate::lifecycle::{Check, Lifecycle};
use crate::network::{Network, NetworkMode, PortRange};
use crate::template::Template;
use crate::text_map::TextMap;

/// What a sandbox takes of its agent, beside one slot. 0: asks for none in particular.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Bytes.
    pub memory_bytes: u64,
}

/// What an agent has, has given away, or has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// How many sandboxes.
    pub slots: u64,
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    /// Bytes.
    pub memory_bytes: u64,
}

impl Capacity {
    /// One slot with these resources: what one allocation takes.
    pub fn of(resources: Resources) -> Self {
        Self { slots: 1, cpu_millis: resources.cpu_millis, memory_bytes: resources.memory_bytes }
    }

    /// The sum.
    ///
    /// # Panics
    /// On overflow, which `limits` excludes.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.checked_plus(other).expect("limits keep every sum below 2^64")
    }

    /// The sum; None on overflow.
    pub(crate) fn checked_plus(self, other: Self) -> Option<Self> {
        Some(Self {
            slots: self.slots.checked_add(other.slots)?,
            cpu_millis: self.cpu_millis.checked_add(other.cpu_millis)?,
            memory_bytes: self.memory_bytes.checked_add(other.memory_bytes)?,
        })
    }

    /// The difference.
    ///
    /// # Panics
    /// If `other` is more: a release of what was never taken.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        let sub = |a: u64, b: u64| a.checked_sub(b).expect("only what was allocated is released");
        Self {
            slots: sub(self.slots, other.slots),
            cpu_millis: sub(self.cpu_millis, other.cpu_millis),
            memory_bytes: sub(self.memory_bytes, other.memory_bytes),
        }
    }

    /// What is left when `taken` is gone; nothing if an agent came back smaller than what it holds.
    #[must_use]
    pub fn left(self, taken: Self) -> Self {
        Self {
            slots: self.slots.saturating_sub(taken.slots),
            cpu_millis: self.cpu_millis.saturating_sub(taken.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_sub(taken.memory_bytes),
        }
    }
}

/// When a create is answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// When the allocation has committed.
    #[default]
    Fast,
    /// When it runs, or has failed and been rolled back.
    Strong,
}

/// What happens to a sandbox whose agent is gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailurePolicy {
    /// It stays LOST or FAILED until someone acts.
    #[default]
    Manual,
    /// It gets the next generation on another agent after the recovery timeout.
    AutoRecreate,
}

/// Labels, of sandboxes and agents.
pub type Labels = TextMap;

/// What was asked for when a sandbox was created. Never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// What people call it.
    pub name: SandboxName,
    /// What it runs, and where it may.
    pub template: Arc<Template>,
    /// When its create is answered.
    pub mode: Mode,
    /// The request that made it.
    pub request_id: RequestId,
    /// How it begins and ends.
    pub lifecycle: Lifecycle,
    /// Its root file system can't be written.
    pub read_only_root: bool,
}

impl SandboxSpec {
    /// About how much memory it takes if it shares nothing, bytes: its texts, and some hundred bytes for the rest.
    pub fn text_bytes(&self) -> u64 {
        const REST: usize = 512;
        let probe = match self.lifecycle.readiness.as_deref().map(|probe| &probe.check) {
            Some(Check::Command(command)) => &command[..],
            Some(Check::Http { path, .. }) => std::slice::from_ref(path),
            Some(Check::Tcp(_)) | None => &[],
        };
        let Template { image, working_dir, command, args, envs, agent_selector, .. } = &*self.template;
        let texts = [image, working_dir].into_iter().chain(command).chain(args);
        let pairs = envs.text_bytes() + agent_selector.text_bytes();
        (REST + texts.chain(probe).map(String::len).sum::<usize>() + pairs) as u64
    }

    /// Its template, to be changed: a copy of it, if others have it too.
    pub fn template_mut(&mut self) -> &mut Template {
        Arc::make_mut(&mut self.template)
    }
}

/// All that placement looks at, but for which image it is. See [`Template::shape`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shape {
    /// The pool of agents to choose from.
    pub pool: Label,
    /// Not every runtime can run one, and not every one can do without.
    pub has_image: bool,
    /// What it takes beside its slot.
    pub resources: Resources,
    /// Its ports that are reached from outside, in ascending order.
    pub ports: Vec<u16>,
    /// How it is connected, and where its ports are reached.
    pub network: Network,
    /// Only agents that bear all of these.
    pub agent_selector: Labels,
}

impl Shape {
    /// The first of all shapes of a pool, in their order.
    pub(crate) fn first_of(pool: Label) -> Self {
        let (resources, ports, agent_selector) = (Resources::default(), Vec::new(), Labels::new());
        Self { pool, has_image: false, resources, ports, network: Network::default(), agent_selector }
    }
}

/// What an agent says of itself when it registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentSpec {
    /// Its name.
    pub agent_id: AgentId,
    /// Which life of its ledger speaks.
    pub incarnation: Incarnation,
    /// What it can hold in all.
    pub capacity: Capacity,
    /// For placement.
    pub labels: Labels,
    /// For placement.
    pub pool: Label,
    /// How it runs sandboxes.
    pub runtime: String,
    /// The version of its program.
    pub version: String,
    /// Where its sandboxes' ports are reached.
    pub host: String,
    /// How it can connect sandboxes; the first is its default.
    pub networks: Vec<NetworkMode>,
    /// Where host ports are taken from for those that ask for none in particular.
    pub port_range: PortRange,
}

impl AgentSpec {
    /// Whether its runtime can run sandboxes with an image, or without one. One that is not known here may be able to.
    pub(crate) fn can_run(&self, has_image: bool) -> bool {
        match self.runtime.as_str() {
            "process" => !has_image,
            "containerd" => has_image,
            _ => true,
        }
    }
}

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
