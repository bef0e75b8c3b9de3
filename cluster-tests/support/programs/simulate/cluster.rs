//! The simulated machines, and the settings that a seed draws for them.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use cluster_tests::Api;
use cluster_tests::chaos::volumes::settings::{CHECKPOINT_INTERVAL, GC_INTERVAL, RETENTION, SCRUB_PERIOD};
use cluster_tests::chaos::workload::{DOOMED, PAIR, QUIET, REAL, ROOMY, TIGHT};
use cluster_tests::liveness_log::Life;
use futures::FutureExt as _;
use rand::random_range;
use sandkeeper_agent_settings::StoreAccess;
use sandkeeper_client::Client;
use sandkeeper_control::config::{Config, DEFAULT_API_PORT, DEFAULT_PEER_PORT};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::agent::{self, Host};
use crate::network::Network;
use crate::node::Node;
use crate::process::Main;
use crate::store::{self, Objects};
use crate::world::{self, CLIENTS, Machine, Place, Software};

const NODES: [&str; 8] = ["n0", "n1", "n2", "n3", "n4", "n5", "n6", "n7"];
/// Each agent's name, pool, slots, start time in milliseconds, and share of failing starts. Faults spare the last [`SPARED_AGENTS`].
const AGENTS: [(&str, &str, u32, u64, f64); 8] = [
    ("a0", REAL, 32, 20, 0.0),
    ("a1", REAL, 32, 20, 0.0),
    ("roomy0", ROOMY, 150, 5, 0.01),
    ("roomy1", ROOMY, 150, 5, 0.01),
    ("tight", TIGHT, 8, 40, 0.05),
    (DOOMED, PAIR, 16, 0, 0.0),
    ("survivor", PAIR, 16, 0, 0.0),
    ("quiet", QUIET, 100, 0, 0.0),
];
/// The number of devices on each agent that has any.
const DEVICES: usize = 3;
/// This agent reserves all limits in full, as an older one does.
const WITHOUT_RESERVATIONS: &str = "roomy1";
/// The agents of the probes.
pub const SPARED_AGENTS: usize = 3;
/// The number of addresses that machines can move to.
const VACANT: usize = 4;
/// A node's disk is low below this.
pub const LOW_WATER: u64 = 64 << 20;
/// The time limit for recovery after a round of faults.
pub const WITHIN: Duration = Duration::from_secs(10);
/// The time limit of [`until`]. It exceeds the longest fault.
const WAIT: Duration = Duration::from_mins(2);

pub fn one_of<T: Copy>(choices: &[T]) -> T {
    choices[random_range(0..choices.len())]
}

/// Polls `condition` until it holds.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
    let poll = async {
        while !condition().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(WAIT, poll).await.ok().with_context(|| format!("waited {WAIT:?} until {what}"))
}

pub struct Agent {
    pub machine: Machine,
    pub pool: &'static str,
    pub host: Host,
}

impl Software for Agent {
    const STOPS_AT_DISK_ERROR: bool = false;

    fn main(&self, stop: CancellationToken) -> Main {
        self.host.clone().agent(self.machine.ip(), stop).boxed_local()
    }

    fn companion(&self) -> Option<Main> {
        Some(self.host.clone().shims().map(Ok).boxed_local())
    }

    fn excuses(&self, error: &anyhow::Error) -> bool {
        self.host.excuses(error)
    }

    fn cut_power(&self) {
        self.host.cut_power();
    }
}

pub struct Cluster {
    /// The voters, and then up to two non-voters.
    pub nodes: Vec<Node>,
    /// A node that is down until a fault adds it.
    pub spare: Node,
    pub agents: Vec<Agent>,
    /// The machine of the clients, the oracle and the faults. Its clocks are true.
    pub clients: Machine,
    pub network: RefCell<Network>,
    /// The addresses that no machine has, longest vacant first.
    pub vacant: RefCell<VecDeque<Place>>,
    /// Held while nodes move.
    pub moving: tokio::sync::Mutex<()>,
    pub has_volumes: bool,
    pub objects: Objects,
    /// The shortest time that a message or a timer takes.
    tick: Duration,
}

impl Cluster {
    /// Low limits make snapshots, purges and lost agents frequent. Election timers keep their defaults.
    pub fn draw(size: usize, has_volumes: bool, is_dense: bool) -> Self {
        let ip = |subnet: u8, index: usize| IpAddr::from([10, 0, subnet, index as u8 + 10]);
        let addresses = |port: u16| (0..size).map(|index| format!("{}:{port}", ip(0, index))).collect();
        let settings = Config {
            join: addresses(DEFAULT_PEER_PORT),
            bootstrap_expect: Some(size),
            lost_after: Duration::from_secs(2),
            snapshot_log_bytes: one_of(&[4 << 10, 16 << 10, 64 << 10, 1 << 20]),
            history_retain_entries: one_of(&[20, 20, 400, 1_000_000]),
            catch_up_entries: one_of(&[1, 20, 5_000]),
            disk_low_water: Some(LOW_WATER),
            volume_store: has_volumes.then(store::url),
            checkpoint_interval: CHECKPOINT_INTERVAL,
            volume_retention: RETENTION,
            volume_gc_interval: GC_INTERVAL,
            volume_scrub_period: SCRUB_PERIOD,
            ..Config::local("", "", DEFAULT_API_PORT)
        };
        let mut net = Network::prepare();
        let clients = Machine::new(&mut net, CLIENTS, ip(2, 0), Duration::ZERO);
        let vacant = RefCell::new((0..VACANT).map(|index| Place::new(&mut net, ip(3, index))).collect());
        let mut machine =
            |name, ip| Machine::new(&mut net, name, ip, Duration::from_secs(random_range(10..1_000_000)));
        let mut node = |index: usize| {
            let sync_time = Duration::from_millis(one_of(&[1, 1, 5, 20]));
            let non_voter = index >= size;
            let bootstrap_expect = settings.bootstrap_expect.filter(|_| !non_voter);
            let settings = Config { non_voter, bootstrap_expect, ..settings.clone() };
            Node::new(machine(NODES[index], ip(0, index)), settings, sync_time)
        };
        let members = size + if is_dense { 0 } else { one_of(&[0, 0, 1, 2]) };
        let nodes = (0..members).map(&mut node).collect();
        let spare = node(members);
        spare.machine.killed.set(1);
        let agents =
            AGENTS.into_iter().enumerate().map(|(index, (name, pool, slots, start, failure_rate))| {
                let slots = if is_dense && pool != REAL { 4 * slots } else { slots };
                let host = Host::new(agent::Options {
                    name: name.to_owned(),
                    pool: pool.to_owned(),
                    slots,
                    cpus: slots * 3 / 4,
                    servers: addresses(DEFAULT_API_PORT),
                    start_time: Duration::from_millis(start),
                    failure_rate,
                    devices: if [REAL, TIGHT].contains(&pool) { DEVICES } else { 0 },
                    has_reservations: name != WITHOUT_RESERVATIONS,
                    volumes: (has_volumes && pool == REAL)
                        .then(|| one_of(&[StoreAccess::Direct, StoreAccess::Direct, StoreAccess::Relay])),
                });
                Agent { machine: machine(name, ip(1, index)), pool, host }
            });
        let agents = agents.collect();
        let [tick, latency] =
            [if is_dense { 10 } else { one_of(&[2, 5, 5, 10, 10, 10]) }, one_of(&[0, 0, 5, 15])]
                .map(Duration::from_millis);
        let (network, objects) = (Network::start(net, latency).into(), Objects::default());
        sandkeeper_store::connect_through(Arc::new(objects.clone()));
        let moving = tokio::sync::Mutex::default();
        Self { nodes, spare, agents, clients, network, vacant, moving, has_volumes, objects, tick }
    }

    /// The members, and the spare node.
    pub fn all_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().chain([&self.spare])
    }

    /// The current addresses of the members.
    pub fn peer_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.peer_address().to_string()).collect()
    }

    pub fn api_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.api_address().to_string()).collect()
    }

    /// Advances the time by one tick, runs the nodes and agents, and enters the clients' machine.
    pub fn step(&self) -> anyhow::Result<()> {
        self.network.borrow_mut().step();
        world::advance(self.tick);
        let nodes = self.all_nodes().try_for_each(|node| node.machine.step(node, self.tick));
        let agents = self.agents.iter().try_for_each(|agent| agent.machine.step(agent, self.tick));
        self.clients.enter(self.tick);
        nodes.and(agents)
    }

    /// The runs of each sandbox, in order.
    pub fn lives(&self) -> BTreeMap<String, Vec<Life>> {
        let mut lives = BTreeMap::<_, Vec<_>>::new();
        for (sandbox_id, life) in self.agents.iter().flat_map(|agent| agent.host.lives()) {
            lives.entry(sandbox_id).or_default().push(life);
        }
        for runs in lives.values_mut() {
            runs.sort_by_key(|run| (run.first, run.last));
        }
        lives
    }

    pub fn apis(&self) -> Vec<Api> {
        self.nodes.iter().map(|node| node.api.clone()).collect()
    }

    /// A new client of all nodes.
    pub fn client(&self) -> Client {
        Api::client(&self.apis(), Duration::from_secs(5))
    }

    /// The node that leads, as far as some node knows.
    pub async fn leader(&self) -> Option<&Node> {
        let leader = self.client().status().await.ok()?.leader;
        self.nodes.iter().find(|node| node.machine.name == leader)
    }
}
