//! The Sandkeeper cluster under test: real control nodes with default settings, and simulated agents.

use std::time::Duration;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, eventually_for};
use sandkeeper_client::{Client, v1};
use sandkeeper_load::{Target, connections};

/// The number of agents that creates are spread over, in both systems.
pub const AGENTS: u64 = 100;
/// Slots per agent: the maximum.
pub const SLOTS: u64 = 4_096;
/// The timeout for cluster startup.
const TIMEOUT: Duration = Duration::from_mins(2);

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
