//! A cluster of real processes in a temporary directory.

mod certificates;
mod cli;
mod devices;
mod options;
mod processes;
mod security;
mod start;
mod volumes;

use std::future::ready;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use sandkeeper_client::{Client, v1};
use sandkeeper_transport::tls::Dialer;
use tempfile::TempDir;
use test_disks::Leftovers;
use test_ports::Ports;
use test_wait::eventually;

pub use self::certificates::CLUSTER_NAME;
use self::certificates::Certificates;
pub use self::options::{AgentOptions, ClusterOptions, Security, VolumeOptions, VolumeStore};
pub use self::processes::{AgentProcess, NodeProcess};
pub(crate) use self::start::log_of_agent;
use crate::leftovers::{remove_leftovers, remove_leftovers_at_timeout};
use crate::{Api, Cut, Links, Proxy, by_id, get};

/// The deadline of the clients that a cluster hands out.
const CLIENT_DEADLINE: Duration = Duration::from_secs(20);

/// How long an agent may take to clean up at the end of a test.
const AGENTS_GRACE: Duration = Duration::from_secs(2);

/// A test cluster. Dropping it kills its processes.
pub struct Cluster {
    /// Control nodes.
    pub nodes: Vec<NodeProcess>,
    /// Agents.
    pub agents: Vec<AgentProcess>,
    /// The links, if `ClusterOptions::links` is set.
    pub links: Option<Links>,
    options: ClusterOptions,
    /// Replaces the binary under test.
    binary: Option<PathBuf>,
    folder: Option<TempDir>,
    /// Reserved, so that a restarted node gets the same ports.
    ports: Vec<Ports>,
    /// Whether logs and data are kept when the cluster is dropped.
    kept: bool,
    /// `None` with [`Security::Open`].
    certificates: Option<Certificates>,
    /// Dials with the admin's certificate, once clients use TLS.
    admin: Option<Dialer>,
}

impl Cluster {
    /// Starts three control nodes and two agents with four slots each, and waits until they are ready.
    pub async fn start() -> Self {
        Self::start_with(ClusterOptions::default()).await
    }

    /// Starts a cluster and waits until it is ready.
    pub async fn start_with(options: ClusterOptions) -> Self {
        let mut cluster = Self::prepare(options).await;
        cluster.start_all().await;
        cluster
    }

    /// Assigns directories and ports, but starts no process.
    pub async fn prepare(options: ClusterOptions) -> Self {
        let folder =
            tempfile::Builder::new().prefix("sandkeeper-test-").tempdir().expect("a temporary folder");
        remove_leftovers_at_timeout(folder.path());
        let ports = Ports::take(options.nodes * 3);
        let mut addresses = ports.addresses().into_iter();
        let mut address = || addresses.next().expect("as many as were asked for");
        let data_dirs = options.data_dirs.clone().unwrap_or_else(|| folder.path().to_owned());
        let mut links = options.links.then(Links::new);
        let tls = options.security == Security::Secured;
        let mut nodes = Vec::new();
        for index in 0..options.nodes {
            let addresses = [address(), address(), address()];
            nodes.push(NodeProcess::new(index, addresses, &data_dirs, links.as_mut(), tls).await);
        }
        let apis: Vec<_> = nodes.iter().map(|node: &NodeProcess| node.api.clone()).collect();
        let mut agents = Vec::new();
        for AgentOptions { name, flags } in options.all_agents() {
            let proxy = if options.proxies { Some(Proxy::start(&apis).await) } else { None };
            let data_dir = folder.path().join(&name);
            let environment = options.environment.clone();
            agents.push(AgentProcess { name, data_dir, process: None, proxy, flags, environment, tls });
        }
        let certificates = (options.security != Security::Open)
            .then(|| Certificates::new(folder.path().join("tls"), &nodes, &agents));
        let mut cluster = Self {
            nodes,
            agents,
            links,
            options,
            binary: None,
            folder: Some(folder),
            ports: vec![ports],
            kept: false,
            certificates,
            admin: None,
        };
        if tls {
            cluster.use_tls();
        }
        if cluster.options.volumes.as_ref().is_some_and(|volumes| volumes.store == VolumeStore::Directory) {
            std::fs::create_dir(cluster.store_dir()).expect("the test's directory is writable");
        }
        cluster
    }

    /// Starts all nodes and agents of a prepared cluster, and waits until they are ready.
    pub async fn start_all(&mut self) {
        for index in 0..self.nodes.len() {
            self.start_node(index);
        }
        for index in 0..self.agents.len() {
            self.start_agent(index);
        }
        self.wait_ready().await;
    }

    /// The binary that nodes and agents are started with. The default is the binary under test.
    pub fn binary(&self) -> &Path {
        self.binary.as_deref().unwrap_or_else(|| crate::binary())
    }

    /// Sets the binary for later starts. Running processes keep theirs.
    pub fn set_binary(&mut self, binary: &Path) {
        self.binary = Some(binary.to_owned());
    }

    /// The directory that holds the cluster's data and logs.
    pub fn folder(&self) -> &Path {
        self.folder.as_ref().expect("it is taken when the cluster is dropped").path()
    }

    /// Extra flags for control nodes. Changes apply to later starts.
    pub fn server_flags(&mut self) -> &mut Vec<String> {
        &mut self.options.server_flags
    }

    /// Keeps logs and data when the cluster is dropped, as after a failed test.
    pub fn keep(&mut self) {
        self.kept = true;
    }

    /// Waits until a control node exits. Returns its exit code and its log since the last start.
    pub async fn wait_ended(&mut self, index: usize) -> (Option<i32>, String) {
        let mut process = self.nodes[index].process.take().expect("a node that runs can end");
        let has_ended = || ready(if process.has_ended() { Ok(()) } else { Err(self.log_of(index)) });
        eventually(&format!("n{index} exits"), has_ended).await;
        let log = self.log_of(index);
        let begun = log.rfind(": started ").unwrap_or(0);
        (process.wait(), log[begun..].to_owned())
    }

    /// Kills a control node with SIGKILL.
    pub fn kill_node(&mut self, index: usize) {
        self.nodes[index].process = None;
    }

    /// Stops a control node with SIGTERM, and asserts that it exits with code 0.
    pub fn stop_node(&mut self, index: usize) {
        let code = self.nodes[index].process.take().expect("the node is running").terminate();
        assert_eq!(code, Some(0), "n{index}: {}", self.log_of(index));
    }

    /// Stops an agent with SIGTERM, and asserts that it exits with code 0. Its sandboxes keep running.
    pub fn stop_agent(&mut self, index: usize) {
        let code = self.agents[index].process.take().expect("the agent is running").terminate();
        assert_eq!(code, Some(0), "agent {}", self.agents[index].name);
    }

    /// Kills an agent with SIGKILL. Its sandboxes keep running.
    pub fn kill_agent(&mut self, index: usize) {
        self.agents[index].process = None;
    }

    /// Cuts or heals an agent's connections to the control nodes. Needs `ClusterOptions::proxies`.
    pub fn cut(&self, agent: usize, what: Cut) {
        self.agents[agent].proxy.as_ref().expect("the options ask for proxies").cut(what);
    }

    /// Pauses a running control node with SIGSTOP.
    pub fn pause_node(&self, index: usize) {
        self.nodes[index].process.as_ref().expect("a node that runs is paused").signal(Signal::SIGSTOP);
    }

    /// Resumes a paused control node.
    pub fn resume_node(&self, index: usize) {
        self.nodes[index].process.as_ref().expect("a node that runs is woken").signal(Signal::SIGCONT);
    }

    /// A client of all nodes.
    pub fn client(&self) -> Client {
        self.client_of(&(0..self.nodes.len()).collect::<Vec<_>>())
    }

    /// A client of the given nodes.
    pub fn client_of(&self, nodes: &[usize]) -> Client {
        Api::client(&nodes.iter().map(|index| self.api(*index)).collect::<Vec<_>>(), CLIENT_DEADLINE)
    }

    /// Waits until all running nodes know the leader, and all running agents are ready and connected to each node.
    pub async fn wait_ready(&self) {
        self.wait_leader().await;
        let agents = self.agents.iter().filter(|agent| agent.process.is_some()).count();
        for index in self.running() {
            let client = self.client_of(&[index]);
            eventually("all agents are ready and connected", || async {
                let list = client.list_agents(v1::ReadOptions::default()).await.map_err(|e| e.to_string())?;
                let ready = |agent: &&v1::Agent| agent.connected && agent.status() == v1::AgentStatus::Ready;
                let found = list.agents.iter().filter(ready).count();
                if found >= agents { Ok(()) } else { Err(format!("{found} of {agents}, seen by n{index}")) }
            })
            .await;
        }
    }

    /// The log of a control node, across all its starts.
    pub fn log_of(&self, index: usize) -> String {
        let log = self.folder().join(format!("{}.log", self.nodes[index].name));
        std::fs::read_to_string(log).unwrap_or_default()
    }

    /// The log of an agent, across all its starts.
    pub fn agent_log(&self, index: usize) -> String {
        std::fs::read_to_string(self.folder().join(log_of_agent(index))).unwrap_or_default()
    }

    /// Asserts that no control node has logged a digest mismatch.
    pub fn assert_nobody_diverged(&self) {
        for index in 0..self.nodes.len() {
            let log = self.log_of(index);
            let complains =
                |line: &&str| line.contains("has different digests") || line.contains("has diverged");
            let complaint = log.lines().find(complains);
            assert!(complaint.is_none(), "n{index}: {complaint:?}");
        }
    }

    /// Guards against responses from another process that has taken over the port of a crashed node.
    fn assert_runs(&self, index: usize) {
        let NodeProcess { name, process, .. } = &self.nodes[index];
        let runs = process.as_ref().is_some_and(|process| crate::alive(process.pid().cast_signed()));
        assert!(runs, "{name} has ended by itself: {}", self.log_of(index));
    }

    /// The indexes of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].process.is_some()).collect()
    }

    /// Waits until all running nodes agree on a running leader. Returns its index.
    pub async fn wait_leader(&self) -> usize {
        let running = self.running();
        self.wait_leader_among(&running).await
    }

    /// Waits until these nodes agree on a leader among them. Returns its index.
    pub async fn wait_leader_among(&self, among: &[usize]) -> usize {
        eventually("a leader", || async {
            let mut leaders = Vec::new();
            for index in among {
                self.assert_runs(*index);
                let client = self.client_of(&[*index]).with_deadline(Duration::from_secs(2));
                leaders.push(client.status().await.map_err(|error| error.to_string())?.leader);
            }
            let leader = among.iter().find(|index| self.nodes[**index].name == leaders[0]);
            match leader {
                Some(leader) if leaders.iter().all(|name| *name == leaders[0]) => Ok(*leader),
                _ => Err(format!("leaders are {leaders:?}")),
            }
        })
        .await
    }

    /// Transfers leadership to a node, and waits until all running nodes follow it. Retries if another node wins.
    pub async fn make_leader(&self, index: usize) {
        let name = &self.nodes[index].name;
        eventually(&format!("{name} leads"), || async {
            let asked = self.client().transfer_leadership(name).await;
            if self.wait_leader().await == index { Ok(()) } else { Err(format!("{asked:?}")) }
        })
        .await;
    }

    /// The index of a running node that is not the leader.
    pub async fn follower(&self) -> usize {
        let leader = self.wait_leader().await;
        self.running().into_iter().find(|index| *index != leader).expect("a cluster has followers")
    }

    /// Waits until all running nodes are at one revision, and asserts that their digests are equal.
    /// Returns the capacity at that revision.
    pub async fn wait_identical(&self) -> v1::GetCapacityResponse {
        let views = eventually("all nodes are at one revision", || async {
            let mut views = Vec::new();
            for index in self.running() {
                let local = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
                let client = self.client_of(&[index]);
                views.push(client.capacity(local).await.map_err(|error| error.to_string())?);
            }
            let revisions: Vec<_> = views.iter().map(|view| view.revision).collect();
            if revisions.iter().all(|revision| *revision == revisions[0]) {
                Ok(views)
            } else {
                Err(format!("revisions are {revisions:?}"))
            }
        })
        .await;
        for view in &views {
            assert_eq!(
                view.state_digest, views[0].state_digest,
                "state digests at revision {}",
                view.revision
            );
            assert_eq!(view.history_digest, views[0].history_digest, "history digests at {}", view.revision);
            assert_eq!(view.total, views[0].total);
            assert_eq!(view.allocated, views[0].allocated);
        }
        views.into_iter().next().expect("some node runs")
    }

    /// Waits until a sandbox is in a phase. Returns its record.
    pub async fn wait_phase(&self, sandbox_id: &str, phase: v1::Phase) -> v1::Sandbox {
        let client = self.client();
        eventually(&format!("sandbox {sandbox_id} is {}", phase.as_str_name()), || async {
            let sandbox = get(&client, sandbox_id).await.map_err(|error| error.to_string())?;
            let found = sandbox.as_ref().map_or(v1::Phase::Gone, v1::Sandbox::phase);
            if found == phase {
                Ok(sandbox.unwrap_or_default())
            } else {
                let why = sandbox.map_or_default(|sandbox| sandbox.reason);
                Err(format!("it is {} {why}", found.as_str_name()))
            }
        })
        .await
    }

    /// Terminates all sandboxes and waits until they are gone.
    pub async fn terminate_all(&self) {
        let client = self.client();
        eventually("everything is gone", || async {
            let list =
                client.list(v1::ListSandboxesRequest::default()).await.map_err(|error| error.to_string())?;
            for sandbox in &list.sandboxes {
                if sandbox.phase() != v1::Phase::Terminating {
                    let request = v1::TerminateSandboxRequest {
                        r#ref: Some(by_id(&sandbox.sandbox_id)),
                        ..v1::TerminateSandboxRequest::default()
                    };
                    client.terminate(request).await.map_err(|error| error.to_string())?;
                }
            }
            if list.sandboxes.is_empty() { Ok(()) } else { Err(format!("{} are left", list.sandboxes.len())) }
        })
        .await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // An agent that waits for a frozen file system cannot exit.
        Leftovers::under(self.folder()).thaw();
        // An agent's bridge and cgroups are outside the directory. It removes unused ones when it exits.
        for agent in self.agents.iter_mut().filter_map(|agent| agent.process.take()) {
            agent.end_within(AGENTS_GRACE);
        }
        for node in &mut self.nodes {
            node.process = None;
        }
        let Some(folder) = self.folder.take() else { return };
        remove_leftovers(folder.path());
        if self.kept || std::thread::panicking() {
            let kept = folder.keep();
            eprintln!("the cluster's logs and data are kept in {}", kept.display());
        }
    }
}
