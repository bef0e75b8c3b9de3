//! An agent's host: the product's agent core, ledger, sessions, lease and volume manager on a model of the process runtime.
//!
//! The agent and the shims are separate simulated processes, so deadlines hold while the agent is dead or paused. A
//! [`shim`] decides with the product's code, from the product's files. Only processes and signals are models.

mod kernel;
mod machine;
mod runtime;
mod script;
mod shim;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use cluster_tests::chaos::oracle::Oracle;
use cluster_tests::chaos::workload::DEVICE_KIND;
use cluster_tests::liveness_log::Life;
use parking_lot::Mutex;
use sandkeeper_agent_core::agent::{drive, open_ledger};
use sandkeeper_agent_core::control_nodes::{ControlNodes, Started};
use sandkeeper_agent_core::error::AgentError;
use sandkeeper_agent_core::essential::supervise;
use sandkeeper_agent_runtimes::runtime::SandboxVolumes;
use sandkeeper_agent_settings::{
    AgentConfig, Capacity, OnPressure, RuntimeConfig, SimulatedConfig, StoreAccess,
};
use sandkeeper_proto::v1::OfferedDevices;
use sandkeeper_volumes::Volumes;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub use self::kernel::inspect;
use self::machine::Machine;
use self::runtime::{ModelRuntime, Offer, Records};
use self::shim::Shim;
pub use self::writer::WRITE_LOGS;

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
    /// The number of devices that it offers.
    pub devices: usize,
    /// Whether it admits sandboxes by their reservations.
    pub has_reservations: bool,
    /// How it reaches the store, if it has volumes.
    pub volumes: Option<StoreAccess>,
}

/// What changes between the runs of an agent.
struct Runs {
    servers: Vec<String>,
    count: u32,
    /// How often the cluster may still refuse it, because its ledger has gone back.
    refusals: u32,
}

/// A copy of a host's disk.
pub struct DiskSnapshot {
    directory: PathBuf,
    records: BTreeMap<String, Arc<Shim>>,
    starts: u32,
}

/// Everything that outlives the agent's process.
#[derive(Clone)]
pub struct Host {
    config: Arc<AgentConfig>,
    starts: SimulatedConfig,
    machine: Arc<Machine>,
    records: Records,
    runs: Arc<Mutex<Runs>>,
    has_volumes: bool,
    offer: Offer,
}

impl Host {
    pub fn new(options: Options) -> Self {
        let Options { name, pool, slots, cpus, servers, start_time, failure_rate, volumes, .. } = options;
        let names = (0..options.devices).map(|index| format!("{DEVICE_KIND}={index}")).collect();
        let devices =
            (options.devices > 0).then(|| watch::Sender::new(OfferedDevices { names, errors: Vec::new() }));
        let offer = Offer { has_reservations: options.has_reservations, devices };
        let starts = SimulatedConfig { start_time, failure_rate, ..SimulatedConfig::default() };
        let runs = Arc::new(Mutex::new(Runs { servers, count: 0, refusals: 0 }));
        let mut config = AgentConfig {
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
            ..AgentConfig::new(name.clone(), name.into(), Vec::new())
        };
        config.volumes.store_access = volumes.unwrap_or_default();
        Self {
            config: Arc::new(config),
            starts,
            machine: Arc::default(),
            records: Records::default(),
            runs,
            has_volumes: volumes.is_some(),
            offer,
        }
    }

    /// One run of the agent's process.
    pub async fn agent(self, ip: IpAddr, stop: CancellationToken) -> anyhow::Result<()> {
        let servers = self.runs.lock().servers.clone();
        let config = AgentConfig { servers, host: ip.to_string(), ..Arc::unwrap_or_clone(self.config) };
        self.runs.lock().count += 1;
        let ledger = open_ledger(&config).await?;
        let (exits, exited) = mpsc::channel(EXITS);
        let volumes = if self.has_volumes {
            let kernel = Arc::clone(&self.machine.kernel);
            SandboxVolumes::new(Volumes::modelled(config.data_dir.join("volumes"), kernel).await)
        } else {
            SandboxVolumes::unavailable("this simulated agent has none".to_owned())
        };
        let runtime =
            ModelRuntime::open(&config, self.starts, self.offer, self.machine, self.records, volumes, exits)?;
        let Some(Started { control_nodes: nodes, mut tasks }) =
            Box::pin(ControlNodes::start(&config, &stop)).await?
        else {
            return Ok(());
        };
        let agent = drive(config, ledger, Arc::new(runtime), exited, nodes, stop.child_token());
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
            let _ = fs::write(self.config.data_dir.join("lease.json"), "");
        }
    }

    /// Stops offering a random device, and returns its name. `None` if it offers none.
    pub fn withdraw_device(&self) -> Option<String> {
        let mut withdrawn = None;
        self.offer.devices.as_ref()?.send_modify(|OfferedDevices { names, .. }| {
            withdrawn = (!names.is_empty()).then(|| names.remove(rand::random_range(0..names.len())));
        });
        withdrawn
    }

    /// Offers a withdrawn device again.
    pub fn offer_device(&self, name: String) {
        if let Some(devices) = &self.offer.devices {
            devices.send_modify(|OfferedDevices { names, .. }| {
                names.push(name);
                names.sort();
            });
        }
    }

    /// Replaces its `servers` from its next start on, if none of them is among `current`. Returns whether it did.
    pub fn correct_servers(&self, current: &[String]) -> bool {
        let servers = &mut self.runs.lock().servers;
        let is_stranded = !servers.iter().any(|server| current.contains(server));
        if is_stranded {
            *servers = current.to_vec();
        }
        is_stranded
    }

    /// Copies the disk as a power cut would leave it.
    pub fn save_disk(&self) -> io::Result<DiskSnapshot> {
        let directory = self.config.data_dir.with_extension("snapshot");
        kernel::copy(&self.config.data_dir, &directory)?;
        let records = self.records.lock();
        let records = records.iter().map(|(id, shim)| (id.clone(), Arc::new(shim.after_power_cut())));
        Ok(DiskSnapshot { directory, records: records.collect(), starts: self.runs.lock().count })
    }

    /// Replaces the disk of a host that is powered off.
    pub fn restore_disk(&self, snapshot: DiskSnapshot) -> io::Result<()> {
        *self.records.lock() = snapshot.records;
        let mut runs = self.runs.lock();
        runs.refusals += runs.count - snapshot.starts;
        fs::remove_dir_all(&self.config.data_dir)?;
        fs::rename(snapshot.directory, &self.config.data_dir)
    }

    /// Whether the cluster has refused the agent for a start that a rollback has undone.
    pub fn excuses(&self, error: &anyhow::Error) -> bool {
        let mut runs = self.runs.lock();
        let is_excused =
            runs.refusals > 0 && matches!(error.downcast_ref(), Some(AgentError::SentAway { .. }));
        runs.refusals -= u32::from(is_excused);
        is_excused
    }

    /// The images that are mounted.
    pub fn mounted(&self) -> Vec<PathBuf> {
        self.machine.kernel.mounted()
    }

    /// Tells the oracle which workloads have begun or ended, and whether two have had one device.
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
