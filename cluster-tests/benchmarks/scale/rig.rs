//! The cluster under test: three secured control nodes with default settings, simulated agents and a gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use cluster_tests::{
    AgentOptions, Cluster, ClusterOptions, Process, Security, command_of, eventually, eventually_for,
    http_get, scrape,
};
use sandkeeper_client::{Client, v1};
use test_ports::Ports;
use tokio::time::sleep;

use super::watcher::Watcher;

/// The number of agent processes. Each simulates a tenth of the fleet.
pub const PROCESSES: u64 = 10;
/// The namespace of the sandboxes that fill the cluster.
pub const NAMESPACE: &str = "default";
/// The agent label that tells the first process from the others.
pub const ZONE: &str = "zone";
/// The zone of the first process, which runs at both sizes and is never cut off. The probe uses its agents.
pub const PROBE_ZONE: &str = "a";
/// The longest wait for a condition or a call.
pub const TIMEOUT: Duration = Duration::from_mins(10);
/// The time between two looks at the nodes' metrics.
const POLL: Duration = Duration::from_millis(200);

/// A gateway, and tokens for it.
pub struct Gateway {
    pub address: String,
    /// A user's, for [`NAMESPACE`].
    pub token: String,
    pub operator_token: String,
    _process: Process,
    _ports: Ports,
}

pub struct Rig {
    pub cluster: Cluster,
    pub gateway: Gateway,
    /// An admin's client of all nodes.
    pub client: Client,
    /// The number of sandboxes that fill the cluster so far.
    pub filled: u64,
    /// Watches for lost agents during the whole run.
    pub losses: Watcher,
    /// The agents that have been cut off, once each.
    pub cut_off: BTreeSet<String>,
    agents_per_process: u64,
    sandboxes_per_agent: u64,
}

impl Rig {
    /// Starts the control nodes and the gateway, but no agent.
    pub async fn start(
        binary: &Path,
        agents_per_process: u64,
        sandboxes_per_agent: u64,
    ) -> anyhow::Result<Self> {
        let slots = 2 * sandboxes_per_agent + 64;
        let process = |number: u64| {
            let zone = if number == 0 { PROBE_ZONE } else { "b" };
            let flags = format!(
                "--runtime simulated --count {agents_per_process} --slots {slots} --cpu {slots} \
                 --memory {slots}GiB --label {ZONE}={zone}"
            );
            AgentOptions { name: format!("f{number}"), flags: flags.split(' ').map(str::to_owned).collect() }
        };
        let options = ClusterOptions {
            agents: 0,
            fleet: (0..PROCESSES).map(process).collect(),
            election_ms: None,
            security: Security::Secured,
            ..ClusterOptions::default()
        };
        let mut cluster = Cluster::prepare(options).await;
        cluster.set_binary(binary);
        for node in 0..cluster.nodes.len() {
            cluster.start_node(node);
        }
        cluster.wait_ready().await;
        let gateway = Gateway::start(&cluster).await?;
        let client = cluster.client().with_deadline(TIMEOUT);
        let losses = Watcher::start(&client, "", &[v1::EventType::AgentLost]).await?;
        let cut_off = BTreeSet::new();
        Ok(Self {
            cluster,
            gateway,
            client,
            filled: 0,
            losses,
            cut_off,
            agents_per_process,
            sandboxes_per_agent,
        })
    }

    /// The agents of the processes that have been started.
    pub fn agents(&self) -> u64 {
        self.cluster.agents.iter().filter(|agent| agent.process.is_some()).count() as u64
            * self.agents_per_process
    }

    /// The number of sandboxes that those agents are to run.
    pub fn sandboxes(&self) -> u64 {
        self.agents() * self.sandboxes_per_agent
    }

    /// Waits until every running node has a session with every agent, and sees all agents READY and the sandboxes RUNNING.
    pub async fn wait_whole(&self) {
        let wanted = [
            ("sandkeeper_agent_sessions", self.agents()),
            (r#"sandkeeper_agents{status="READY"}"#, self.agents()),
            (r#"sandkeeper_sandboxes{phase="LOST"}"#, 0),
        ];
        self.wait_for_metrics(|metrics| {
            wanted.iter().try_for_each(|(name, wanted)| metrics.require(name, |found| found == *wanted))?;
            metrics.require(r#"sandkeeper_sandboxes{phase="RUNNING"}"#, |found| found >= self.filled)
        })
        .await;
    }

    /// Waits until the metrics of every running node pass the check.
    pub async fn wait_for_metrics(&self, check: impl Fn(&Metrics) -> Result<(), String>) {
        for node in self.cluster.running() {
            eventually_for(TIMEOUT, &format!("the metrics of n{node} are as expected"), || async {
                let result =
                    scrape(&self.cluster.nodes[node].http).await.and_then(|all| check(&Metrics(all)));
                if result.is_err() {
                    sleep(POLL).await;
                }
                result
            })
            .await;
        }
    }

    /// The highest term of the running nodes.
    pub async fn term(&self) -> anyhow::Result<u64> {
        let mut term = 0;
        for node in self.cluster.running() {
            term = term.max(self.cluster.client_of(&[node]).status().await?.term);
        }
        Ok(term)
    }
}

/// The samples of one node.
pub struct Metrics(BTreeMap<String, f64>);

impl Metrics {
    pub fn require(&self, name: &str, holds: impl Fn(u64) -> bool) -> Result<(), String> {
        match self.0.get(name) {
            Some(found) if holds(*found as u64) => Ok(()),
            found => Err(format!("{name} is {found:?}")),
        }
    }
}

impl Gateway {
    async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let ports = Ports::take(1);
        let address = ports.addresses().pop().context("no port is free")?;
        let servers: Vec<_> = cluster.nodes.iter().map(|node| node.api.as_str()).collect();
        let mut command = command_of(cluster.binary());
        command.args(["gateway", "--listen", &address]);
        command.env("SANDKEEPER_SERVERS", servers.join(","));
        command.env("SANDKEEPER_CA_FILE", cluster.ca_file());
        command.env("SANDKEEPER_TOKEN", cluster.create_token("gateway", v1::Role::Gateway, "").await);
        let process = Process::start(command, &cluster.folder().join("gateway.log"));
        eventually("the gateway listens", || http_get(&address, "/healthz")).await;
        let token = cluster.create_token("user", v1::Role::User, NAMESPACE).await;
        let operator_token = cluster.create_token("operator", v1::Role::Operator, "").await;
        Ok(Self { address, token, operator_token, _process: process, _ports: ports })
    }
}
