//! An agent's host: the product's agent core, ledger, sessions and lease on a model of the process runtime.
//!
//! The agent and the shims are separate simulated processes, so deadlines hold while the agent is dead or paused. A
//! [`shim`] decides with the product's code, from the product's files. Only processes and signals are models.

mod machine;
mod runtime;
mod script;
mod shim;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::chaos::oracle::Oracle;
use cluster_tests::liveness_log::Life;
use sandkeeper_agent_core::agent::{drive, open_ledger};
use sandkeeper_agent_core::control_nodes::ControlNodes;
use sandkeeper_agent_core::essential::supervise;
use sandkeeper_agent_runtimes::config::{AgentConfig, Capacity, OnPressure, RuntimeConfig, SimulatedConfig};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::machine::Machine;
use self::runtime::{ModelRuntime, Records};

/// The most exits that are queued for the event loop.
const EXITS: usize = 256;

/// The settings of an agent.
#[derive(Clone, Debug)]
pub struct Options {
    /// The agent's id, and the name of its data directory.
    pub name: String,
    pub pool: String,
    pub slots: u32,
    pub cpus: u32,
    pub servers: Vec<String>,
    /// How long the start of a sandbox takes.
    pub start_time: Duration,
    /// The share of starts that fail, from 0 to 1.
    pub failure_rate: f64,
}

/// Everything that outlives the agent's process.
#[derive(Clone)]
pub struct Host {
    config: Arc<AgentConfig>,
    starts: SimulatedConfig,
    machine: Arc<Machine>,
    records: Records,
}

impl Host {
    pub fn new(options: Options) -> Self {
        let Options { name, pool, slots, cpus, servers, start_time, failure_rate } = options;
        let starts = SimulatedConfig { start_time, failure_rate, ..SimulatedConfig::default() };
        let config = AgentConfig {
            // The capabilities of `process` depend on the user who runs the simulation.
            runtime: RuntimeConfig::Simulated(starts.clone()),
            capacity: Capacity {
                slots: slots.into(),
                cpu_millis: u64::from(cpus) * 1_000,
                memory_bytes: 64 << 30,
            },
            pool,
            terminate_grace: Duration::from_millis(500),
            remember_servers: true,
            // The gauges read the real host.
            on_pressure: OnPressure::Ignore,
            ..AgentConfig::new(name.clone(), name.into(), servers)
        };
        Self { config: Arc::new(config), starts, machine: Arc::default(), records: Records::default() }
    }

    /// One run of the agent's process.
    pub async fn agent(self, stop: CancellationToken) -> anyhow::Result<()> {
        let config = Arc::unwrap_or_clone(self.config);
        let ledger = open_ledger(&config).await?;
        let (exits, exited) = mpsc::channel(EXITS);
        let runtime = ModelRuntime::open(&config, self.starts, self.machine, self.records, exits)?;
        let Some((nodes, mut tasks)) = Box::pin(ControlNodes::start(&config, &stop)).await? else {
            return Ok(());
        };
        let agent = Box::pin(drive(config, ledger, runtime, exited, nodes, stop.child_token()));
        Ok(supervise(&mut tasks, agent).await?)
    }

    /// Runs the shims, across reboots. Never returns.
    pub async fn shims(self) {
        self.machine.run().await;
    }

    /// Kills all shims and sandboxes. The caller kills the agent at the same moment.
    pub fn cut_power(&self) {
        self.machine.cut_power();
        if rand::random() {
            // The agent does not sync this file. Its directory may not exist yet.
            let _ = std::fs::write(self.config.data_dir.join("lease.json"), "");
        }
    }

    /// Tells the oracle which workloads have begun or ended.
    pub fn report(&self, oracle: &Oracle) {
        self.machine.report(oracle);
    }

    /// The ids of the sandboxes that have a workload, whether or not the agent knows them.
    pub fn running(&self) -> BTreeSet<String> {
        self.machine.running()
    }

    /// Every run so far, with its sandbox's id.
    pub fn lives(&self) -> Vec<(String, Life)> {
        self.machine.lives(&self.config.agent_id)
    }
}
