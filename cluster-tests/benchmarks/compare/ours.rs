//! The Sandkeeper cluster under test: secured control nodes with default settings, and simulated agents.

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::{
    AgentOptions, Cluster, ClusterOptions, Process, Security, by_name, eventually_for, shell,
};
use sandkeeper_client::v1::sandbox_service_client::SandboxServiceClient;
use sandkeeper_client::{Client, v1};
use sandkeeper_load::{DEFAULT_BATCH, Load, Target, Work, connections};
use tonic::transport::Channel;

use super::system::System;

/// The number of agents that creates are spread over, in both systems.
pub const AGENTS: u64 = 100;
/// Slots per agent: the maximum.
pub const SLOTS: u64 = 4_096;
/// The timeout for cluster startup.
const TIMEOUT: Duration = Duration::from_mins(2);
/// The streams that fill a cluster. They run for this long between checks of the sandbox count.
const FILL: Load = Load { callers: 4, duration: Duration::from_secs(1), rate: None };
/// The slots for sandboxes that are created before and after a cluster is filled.
const SPARE_SLOTS: u64 = 500_000;

/// The agents that one process simulates.
pub struct Fleet {
    /// The number of agents.
    pub agents: u64,
    /// Their pool.
    pub pool: String,
}

impl Fleet {
    /// Agents in the default pool.
    pub fn of(agents: u64) -> Self {
        Self { agents, pool: "default".to_owned() }
    }
}

/// Starts three control nodes with simulated agents, and waits until all agents are registered.
pub async fn start(fleets: &[Fleet], server_flags: &[&str]) -> Cluster {
    let process = |(number, fleet): (usize, &Fleet)| {
        let words = format!(
            "--runtime simulated --count {} --slots {SLOTS} --cpu 8 --memory 8GiB --pool {}",
            fleet.agents, fleet.pool
        );
        AgentOptions { name: format!("f{number}"), flags: words.split(' ').map(str::to_owned).collect() }
    };
    let options = ClusterOptions {
        agents: 0,
        fleet: fleets.iter().enumerate().map(process).collect(),
        election_ms: None,
        security: Security::Secured,
        server_flags: server_flags.iter().map(|&flag| flag.to_owned()).collect(),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options).await;
    let wanted = SLOTS * fleets.iter().map(|fleet| fleet.agents).sum::<u64>();
    let client = cluster.client();
    eventually_for(TIMEOUT, "all agents are registered", || async {
        let capacity = client.capacity(v1::ReadOptions::default()).await;
        let free = capacity.map_err(|error| error.to_string())?.free.unwrap_or_default().slots;
        if free == wanted { Ok(()) } else { Err(format!("{free} of {wanted} slots")) }
    })
    .await;
    cluster
}

/// Opens enough connections for `callers` clients, spread evenly over `nodes`.
pub async fn target(cluster: &Cluster, nodes: &[usize], callers: u16) -> anyhow::Result<Target> {
    let order = |first: usize| -> Vec<usize> {
        (0..nodes.len()).map(|step| nodes[(first + step) % nodes.len()]).collect()
    };
    let clients: Vec<Client> =
        (0..connections(callers, nodes.len())).map(|number| cluster.client_of(&order(number))).collect();
    let target = Target::new(clients, String::new());
    target.check().await?;
    Ok(target)
}

/// Starts a cluster with capacity for `records` sandboxes. Its agents are killed and stay READY, so that only the control
/// nodes do any work.
pub async fn start_for(records: u64) -> Cluster {
    let mut cluster =
        start(&[Fleet::of((records + SPARE_SLOTS).div_ceil(SLOTS))], &["--lost-after", "1h"]).await;
    cluster.kill_agent(0);
    cluster
}

/// Creates at least `records` sandboxes through streams, and returns how many.
pub async fn fill(cluster: &Cluster, records: u64) -> anyhow::Result<u64> {
    let target = target(cluster, &cluster.running(), FILL.callers).await?;
    let mut made = 0;
    while made < records {
        let found = Work::Stream.run(&target, FILL, DEFAULT_BATCH).await?;
        ensure!(found.done > 0 || found.errors.is_empty(), "creates failed: {:?}", found.errors);
        made += found.done;
    }
    Ok(made)
}

impl System for Cluster {
    type Client = SandboxServiceClient<Channel>;

    fn process(&mut self, node: usize) -> &mut Option<Process> {
        &mut self.nodes[node].process
    }

    fn launch(&mut self, node: usize) {
        self.start_node(node);
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        self.wait_ready().await;
        Ok(self.wait_leader().await)
    }

    async fn connect(&self, node: usize) -> anyhow::Result<Self::Client> {
        Ok(SandboxServiceClient::new(self.raw(node).channel()))
    }

    async fn write(client: &Self::Client, name: &str) -> anyhow::Result<()> {
        let request = v1::CreateSandboxRequest { request_id: name.to_owned(), ..shell(name, "sleep 600") };
        client.clone().create_sandbox(request).await?;
        Ok(())
    }

    async fn read(client: &Self::Client, name: &str) -> anyhow::Result<()> {
        let request = v1::GetSandboxRequest { r#ref: Some(by_name(name)), read: None };
        client.clone().get_sandbox(request).await?;
        Ok(())
    }
}
