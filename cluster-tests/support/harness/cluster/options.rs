//! The configuration of a test cluster.

use std::path::PathBuf;
use std::time::Duration;

/// The configuration of a test cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The number of control nodes.
    pub nodes: usize,
    /// The number of identical agents.
    pub agents: usize,
    /// Slots of each agent.
    pub slots: u64,
    /// Extra flags for each control node.
    pub server_flags: Vec<String>,
    /// The election timeout in milliseconds. `None` uses the default. A killed leader is replaced at once.
    pub election_ms: Option<u64>,
    /// Extra flags for each of the identical agents.
    pub agent_flags: Vec<String>,
    /// Whether each agent reaches the control nodes through a [`Proxy`] of its own, which can be cut.
    pub proxies: bool,
    /// The parent of the nodes' data directories. `None` uses the cluster's directory.
    pub data_dirs: Option<PathBuf>,
    /// Additional agents, each with its own flags.
    pub fleet: Vec<AgentOptions>,
    /// Whether nodes and agents reach the nodes through [`Links`], each of which can be cut and slowed down.
    pub links: bool,
    /// Whether each node's wall clock can be set with [`super::Cluster::set_clock`]. Needs libfaketime.
    pub clocks: bool,
    /// The volume settings. `None` passes no volume flags.
    pub volumes: Option<VolumeOptions>,
    /// Extra environment variables for nodes and agents, such as the credentials of the volume store.
    pub environment: Vec<(String, String)>,
    /// Whether the cluster has certificates, and uses them.
    pub security: Security,
}

/// Whether a test cluster has certificates, and uses them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Security {
    /// There are no certificates.
    #[default]
    Open,
    /// Certificates are issued, but the cluster starts open and without them. Set `tls` of a node or an agent to pass
    /// them at its next start, and call [`super::Cluster::use_tls`] for clients.
    Tls,
    /// Nodes, agents and clients use certificates from the start, so the cluster is created secured.
    Secured,
}

/// The volume settings of a test cluster.
#[derive(Clone, Debug)]
pub struct VolumeOptions {
    /// Where checkpoints go.
    pub store: VolumeStore,
    /// The `--disk` of each of the identical agents, in bytes.
    pub disk_bytes: u64,
    /// The time between periodic checkpoints.
    pub checkpoint_interval: Duration,
    /// How long unreferenced objects are kept.
    pub retention: Duration,
    /// The time between garbage collections.
    pub gc_interval: Duration,
}

/// The volume store of a test cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeStore {
    /// The cluster has no store.
    None,
    /// [`super::Cluster::store_dir`].
    Directory,
    /// A store that the test runs.
    Url(String),
}

impl Default for VolumeOptions {
    /// A directory store, 1 GiB for each agent, and no periodic work during a test.
    fn default() -> Self {
        let hour = Duration::from_secs(3_600);
        Self {
            store: VolumeStore::Directory,
            disk_bytes: 1 << 30,
            checkpoint_interval: hour,
            retention: hour,
            gc_interval: hour,
        }
    }
}

/// The configuration of one agent.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    /// Its name.
    pub name: String,
    /// Its flags.
    pub flags: Vec<String>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            nodes: 3,
            agents: 2,
            slots: 4,
            server_flags: Vec::new(),
            // Tests share busy CPUs, and a starved leader must not be taken for dead.
            election_ms: Some(2_000),
            agent_flags: Vec::new(),
            proxies: false,
            data_dirs: None,
            fleet: Vec::new(),
            links: false,
            clocks: false,
            volumes: None,
            environment: Vec::new(),
            security: Security::Open,
        }
    }
}

impl ClusterOptions {
    /// The identical agents, followed by the fleet.
    pub(super) fn all_agents(&self) -> impl Iterator<Item = AgentOptions> {
        let words = format!("--slots {} --cpu 8 --memory 8GiB --terminate-grace 1s", self.slots);
        let mut flags: Vec<_> = words.split(' ').map(str::to_owned).collect();
        flags.extend(self.volumes.iter().map(|volumes| format!("--disk={}MiB", volumes.disk_bytes >> 20)));
        flags.extend(self.agent_flags.iter().cloned());
        let alike = (0..self.agents)
            .map(move |index| AgentOptions { name: format!("a{index}"), flags: flags.clone() });
        alike.chain(self.fleet.iter().cloned())
    }
}
