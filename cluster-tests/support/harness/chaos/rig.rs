//! The cluster under test, with the means to inject faults.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use sandkeeper_client::{Client, v1};
use tempfile::TempDir;
use test_disks::{FileSystem, LoopDisk};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use super::fold::Fold;
use super::oracle::Oracle;
use super::violation::{Breach, Invariant};
use super::volumes::settings::{CHECKPOINT_INTERVAL, GC_INTERVAL, RETENTION, SCRUB_PERIOD};
use super::workload::{DOOMED, LIAR, PAIR, QUIET, REAL, ROOMY, TIGHT};
use crate::cluster::log_of_agent;
use crate::{AgentOptions, Api, Cluster, ClusterOptions, Links, Process, Security, VolumeOptions, faketime};

/// Agents that run processes or containers.
pub const REAL_AGENTS: usize = 3;
/// The size of a node's disk, which is a sparse file.
const DISK_BYTES: u64 = 2 << 30;
/// The size of a process agent's disk, which is a sparse file too.
const AGENT_DISK_BYTES: u64 = 1 << 30;
/// How long [`Rig::catch_up`] waits.
pub(super) const CATCH_UP: Duration = Duration::from_secs(30);
/// The polling interval.
const LOOK: Duration = Duration::from_millis(30);
/// The deadline of a call to one node.
const DEADLINE: Duration = Duration::from_secs(1);

/// This machine's support for faults.
#[derive(Clone, Debug)]
pub struct Environment {
    /// Whether file systems can be mounted, and other processes traced.
    pub root: bool,
    /// Whether libfaketime is installed.
    pub faketime: bool,
}

impl Environment {
    /// Probes this machine.
    pub fn detect() -> Self {
        Self { root: geteuid().is_root(), faketime: faketime::library().is_some() }
    }
}

/// The targets of faults.
pub struct Rig {
    /// The processes. Dropped before the disks.
    pub cluster: Cluster,
    /// The disk of each node, if this is root.
    pub disks: Vec<LoopDisk>,
    /// The disk of each process agent, if this is root. It holds the agent's data directory.
    pub agent_disks: Vec<LoopDisk>,
    _data_dirs: Option<TempDir>,
    /// The source of all random fault choices.
    pub rng: StdRng,
    /// Receives all events and operations.
    pub oracle: Arc<Oracle>,
    /// What this machine can do.
    pub environment: Environment,
    /// The number of permanent nodes.
    pub nodes: usize,
    /// From the kill of a leader to the next acknowledged create, milliseconds.
    pub failovers: Vec<f64>,
    /// The time limit for recovery after a fault.
    pub within: Duration,
    /// Whether an agent fault is active.
    pub has_agent_fault: bool,
    /// Whether agents run containers. Their names are then unique on this host.
    pub containers: bool,
    secure: bool,
}

/// The options of a rig.
#[derive(Clone, Debug)]
pub struct RigOptions {
    /// Control nodes.
    pub nodes: usize,
    /// The seed for all choices.
    pub seed: u64,
    /// Separate disks and fake clocks are used only if this allows them.
    pub environment: Environment,
    /// Whether the cluster is secured.
    pub secure: bool,
    /// Whether agents reach the volume store through the control nodes.
    pub relay: bool,
    /// Whether agents run containers with egress, and nodes retain little, as a soak needs.
    pub containers: bool,
    /// The time limit for recovery after a fault.
    pub within: Duration,
}

impl Rig {
    /// Starts the cluster, and waits until it is ready.
    ///
    /// # Errors
    /// If a file cannot be created.
    pub async fn start(
        options: &RigOptions,
        oracle: impl FnOnce(&Path) -> anyhow::Result<Oracle>,
    ) -> anyhow::Result<Self> {
        let mut rng = StdRng::seed_from_u64(options.seed);
        let mut disks = Vec::new();
        let mut data_dirs = None;
        if options.environment.root {
            let folder = tempfile::Builder::new().prefix("sandkeeper-data-").tempdir()?;
            for index in 0..options.nodes {
                let disk = block_in_place(|| LoopDisk::new(FileSystem::Ext4, DISK_BYTES));
                let data_dir = disk.path().join("data");
                std::fs::create_dir(&data_dir)?;
                symlink(&data_dir, folder.path().join(format!("n{index}")))?;
                disks.push(disk);
            }
            data_dirs = Some(folder);
        }
        let mut cluster = Cluster::prepare(ClusterOptions {
            nodes: options.nodes,
            agents: 0,
            election_ms: None,
            server_flags: server_flags(&mut rng, options.containers),
            fleet: fleet(options.seed, options.containers),
            links: true,
            security: if options.secure { Security::Secured } else { Security::Open },
            clocks: options.environment.faketime,
            data_dirs: data_dirs.as_ref().map(|folder| folder.path().to_owned()),
            volumes: options.environment.root.then(|| VolumeOptions {
                checkpoint_interval: CHECKPOINT_INTERVAL,
                retention: RETENTION,
                gc_interval: GC_INTERVAL,
                ..VolumeOptions::default()
            }),
            ..ClusterOptions::default()
        })
        .await;
        let mut agent_disks = Vec::new();
        if options.environment.root {
            cluster.server_flags().push(format!("--volume-scrub-period={}ms", SCRUB_PERIOD.as_millis()));
            for agent in &mut cluster.agents[..REAL_AGENTS] {
                let mount = || LoopDisk::mounted_at(FileSystem::Ext4, AGENT_DISK_BYTES, &agent.data_dir);
                agent_disks.push(block_in_place(mount));
                agent.data_dir.push("data");
                agent.flags.extend(options.relay.then(|| "--store-access=relay".to_owned()));
            }
        }
        cluster.start_all().await;
        std::fs::create_dir(cluster.folder().join("liveness-logs"))?;
        std::fs::create_dir(cluster.folder().join("write-logs"))?;
        let oracle = Arc::new(oracle(cluster.folder())?);
        Ok(Self {
            cluster,
            disks,
            agent_disks,
            _data_dirs: data_dirs,
            rng,
            oracle,
            environment: options.environment.clone(),
            nodes: options.nodes,
            failovers: Vec::new(),
            within: options.within,
            has_agent_fault: false,
            containers: options.containers,
            secure: options.secure,
        })
    }

    /// The permanent nodes, with an administrator's credentials.
    pub fn apis(&self) -> Vec<Api> {
        (0..self.nodes).map(|node| self.cluster.api(node)).collect()
    }

    /// How the workload's clients reach each node, and how its mock agent does. In a secured cluster, the clients have
    /// an operator's token, and the agent has a certificate.
    pub async fn apis_of_workload(&self) -> (Vec<Api>, Vec<Api>) {
        let apis = (0..self.nodes).map(|node| self.cluster.api(node));
        if !self.secure {
            return (apis.clone().collect(), apis.collect());
        }
        let token = self.cluster.create_token("workload", v1::Role::Operator, "").await;
        let dialer = self.cluster.dialer_of(&format!("agent/{LIAR}"));
        (
            (0..self.nodes).map(|node| self.cluster.api_with_token(node, &token)).collect(),
            apis.map(|api| Api { dialer: dialer.clone(), ..api }).collect(),
        )
    }

    /// All links between the parties.
    ///
    /// # Panics
    /// Never: the cluster is started with links.
    pub fn links(&self) -> &Links {
        self.cluster.links.as_ref().expect("a rig has links")
    }

    /// The directory of the liveness logs.
    pub fn liveness_logs(&self) -> PathBuf {
        self.cluster.folder().join("liveness-logs")
    }

    /// Where sandboxes log what they write to volumes. `None` if the campaign has no volumes.
    pub fn write_logs(&self) -> Option<PathBuf> {
        self.environment.root.then(|| self.cluster.folder().join("write-logs"))
    }

    /// A random duration in a range.
    pub fn some_time(&mut self, millis: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(millis))
    }

    /// A random node.
    pub fn some_node(&mut self) -> usize {
        self.rng.random_range(0..self.nodes)
    }

    /// The nodes in random order.
    pub fn shuffled_nodes(&mut self) -> Vec<usize> {
        let mut nodes: Vec<_> = (0..self.nodes).collect();
        nodes.shuffle(&mut self.rng);
        nodes
    }

    /// A random agent process. Process agents are more likely.
    pub fn some_agent(&mut self) -> usize {
        if self.rng.random_bool(0.7) {
            self.rng.random_range(0..REAL_AGENTS)
        } else {
            self.rng.random_range(0..self.vulnerable_agents())
        }
    }

    /// A random process agent. If any of them runs a sandbox with a volume, it is one of those.
    pub fn some_agent_with_volumes(&mut self) -> usize {
        let writers = self.oracle.with_fold(Fold::running_writers);
        let busy = writers
            .choose(&mut self.rng)
            .and_then(|writer| self.cluster.agents.iter().position(|agent| agent.name == writer.agent_id));
        busy.unwrap_or_else(|| self.rng.random_range(0..REAL_AGENTS))
    }

    /// Waits until the oracle has every event that was committed before this call, and returns the last revision.
    ///
    /// # Errors
    /// If the cluster does not respond, or the oracle does not receive its history.
    pub async fn catch_up(&self) -> anyhow::Result<u64> {
        self.oracle.catch_up(&self.ask_all(CATCH_UP), CATCH_UP).await
    }

    /// The number of agents, from the first, that faults may target. The last three are spared for the probes.
    pub fn vulnerable_agents(&self) -> usize {
        self.cluster.agents.len() - 3
    }

    /// A client of one node, without retries beyond a short deadline.
    pub fn ask(&self, node: usize) -> Client {
        self.cluster.client_of(&[node]).with_deadline(DEADLINE)
    }

    /// A client of all nodes.
    pub fn ask_all(&self, deadline: Duration) -> Client {
        self.cluster.client_of(&(0..self.nodes).collect::<Vec<_>>()).with_deadline(deadline)
    }

    /// The leader, if most running nodes agree on one in time. Otherwise the first running node.
    pub async fn leader(&self) -> usize {
        let until = Instant::now() + Duration::from_secs(5);
        loop {
            for node in self.running() {
                let Some(leader) = self.leader_as_seen_by(node).await else { continue };
                if self.leader_as_seen_by(leader).await == Some(leader) {
                    return leader;
                }
            }
            if Instant::now() > until {
                return self.running().first().copied().unwrap_or(0);
            }
            sleep(LOOK).await;
        }
    }

    async fn leader_as_seen_by(&self, node: usize) -> Option<usize> {
        // Unlike the product's client, this neither retries nor waits for a connection.
        let raw = self.cluster.raw(node);
        let mut cluster = raw.cluster();
        let answer = tokio::time::timeout(DEADLINE, cluster.get_status(v1::GetStatusRequest {})).await;
        let leader = answer.ok()?.ok()?.into_inner().leader;
        (0..self.nodes).find(|node| self.cluster.nodes[*node].name == leader)
    }

    /// A follower.
    pub async fn follower(&mut self) -> usize {
        let leader = self.leader().await;
        let mut nodes = self.shuffled_nodes();
        nodes.retain(|node| *node != leader);
        nodes[0]
    }

    /// The permanent nodes that are running.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes).filter(|node| self.cluster.nodes[*node].process.is_some()).collect()
    }

    /// Kills nodes at once. Returns whether all have exited.
    pub fn kill(&mut self, nodes: &[usize]) -> bool {
        let pids: Vec<_> = nodes.iter().filter_map(|node| self.pid(*node)).collect();
        block_in_place(|| {
            for node in nodes {
                if let Some(process) = &self.cluster.nodes[*node].process {
                    process.signal(Signal::SIGKILL);
                }
            }
            for node in nodes {
                self.cluster.kill_node(*node);
            }
        });
        !pids.is_empty() && pids.iter().all(|pid| !crate::alive(pid.cast_signed()))
    }

    /// A node's process id.
    pub fn pid(&self, node: usize) -> Option<u32> {
        self.cluster.nodes[node].process.as_ref().map(Process::pid)
    }

    /// Starts the nodes that are down.
    pub fn start_missing(&mut self) {
        for node in 0..self.nodes {
            if self.cluster.nodes[node].process.is_none() {
                self.cluster.start_node(node);
            }
        }
    }

    /// Waits until a condition holds. Returns false on timeout.
    pub async fn wait(&mut self, limit: Duration, mut holds: impl AsyncFnMut(&mut Self) -> bool) -> bool {
        let until = Instant::now() + limit;
        while !holds(self).await {
            if Instant::now() > until {
                return false;
            }
            sleep(LOOK).await;
        }
        true
    }

    /// Whether a node has exited by itself. If so, marks it as down.
    pub fn has_ended(&mut self, node: usize) -> bool {
        let ended = self.cluster.nodes[node].process.as_mut().is_none_or(Process::has_ended);
        if ended {
            self.cluster.nodes[node].process = None;
        }
        ended
    }

    /// Reports a violation for each process that exited without a fault to explain it.
    pub fn sweep(&mut self) {
        let folder = self.cluster.folder().to_owned();
        let nodes = self.cluster.nodes.iter_mut();
        let nodes = nodes.map(|node| (&node.name, format!("{}.log", node.name), &mut node.process));
        let agents = self.cluster.agents.iter_mut().enumerate();
        let agents = agents.map(|(index, agent)| (&agent.name, log_of_agent(index), &mut agent.process));
        for (name, log, process) in nodes.chain(agents) {
            if process.as_mut().is_none_or(|process| !process.has_ended()) {
                continue;
            }
            *process = None;
            let log = std::fs::read_to_string(folder.join(log)).unwrap_or_default();
            let last: Vec<_> = log.lines().rev().take(6).collect();
            let diverged = last.iter().any(|line| line.contains("has diverged"));
            let invariant = if diverged { Invariant::Digests } else { Invariant::Progress };
            let last = last.into_iter().rev().collect::<Vec<_>>().join("\n");
            let what = format!("{name} exited unexpectedly:\n{last}");
            self.oracle.checked(invariant, Err(Breach::of(invariant, what)));
        }
    }

    /// Empties a node's data directory, which must not be in use.
    ///
    /// # Errors
    /// If it can't be emptied.
    pub fn wipe(&self, node: usize) -> anyhow::Result<()> {
        empty_directory(&self.cluster.nodes[node].data_dir)
    }

    /// The cluster's members, according to its leader.
    ///
    /// # Errors
    /// If no node responds.
    pub async fn members(&self) -> anyhow::Result<Vec<v1::Member>> {
        let client = self.ask_all(Duration::from_secs(3));
        Ok(client.list_members(v1::ReadOptions::default()).await?.members)
    }
}

/// Removes everything in a directory.
///
/// # Errors
/// If something cannot be removed.
pub fn empty_directory(folder: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) }
            .with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// Low, seed-dependent entry and snapshot limits make purges and compactions frequent. Election timers keep their
/// defaults.
fn server_flags(rng: &mut StdRng, retain_little: bool) -> Vec<String> {
    let retained = [2_000, 5_000, 1_000_000][rng.random_range(0..3)];
    let catch_up = [200, 1_000, 5_000][rng.random_range(0..3)];
    let retention = if retain_little {
        "--history-retain-entries 2000 --catch-up-entries 1000 --request-retention 2m --orphan-grace 5s"
    } else {
        &format!("--history-retain-entries {retained} --catch-up-entries {catch_up}")
    };
    let words = format!("--lost-after 2s --snapshot-log-bytes 256KiB {retention}");
    words.split(' ').map(str::to_owned).collect()
}

fn fleet(seed: u64, containers: bool) -> Vec<AgentOptions> {
    let agent = |name: &str, pool: &str, flags: String| AgentOptions {
        name: name.to_owned(),
        flags: format!("--pool {pool} --memory 64GiB --terminate-grace 500ms {flags}")
            .split(' ')
            .map(str::to_owned)
            .collect(),
    };
    let real = (0..REAL_AGENTS)
        .map(|index| agent(&format!("a{index}"), REAL, "--slots 16 --cpu 8 --disk 160MiB".to_owned()));
    let simulated = |count: usize, slots: usize, cpu: usize, more: &str| {
        format!("--runtime simulated --count {count} --slots {slots} --cpu {cpu} --seed {seed} {more}")
            .trim_end()
            .to_owned()
    };
    let single = |name| agent(name, PAIR, "--runtime simulated --slots 16 --cpu 16".to_owned());
    let spared = [single(DOOMED), single("survivor"), agent("quiet", QUIET, simulated(2, 100, 64, ""))];
    if containers {
        let flags =
            "--runtime oci --slots 16 --cpu 8 --disk 160MiB --network-nat --network-dns 198.51.100.53";
        // Control groups are named after their agent, and the process id tells these from others on the host.
        let real = (0..REAL_AGENTS).map(|index| {
            let name = format!("soak{}-{index}", std::process::id());
            agent(
                &name,
                "default",
                format!("{flags} --network-subnet 10.213.{index}.0/24 --activity-retention 1s"),
            )
        });
        return real.chain(spared).collect();
    }
    let others = [
        agent("roomy", ROOMY, simulated(6, 60, 64, "--start-time 5ms --failure-rate 0.01")),
        agent("tight", TIGHT, simulated(3, 5, 3, "--start-time 40ms --failure-rate 0.05")),
    ];
    real.chain(others).chain(spared).collect()
}
