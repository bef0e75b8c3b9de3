//! Simulated sandboxes, for capacity planning and load tests.
//!
//! A create only adds its sandbox's id to a set. `end` and `save` take it out, and report an exit as a real workload's
//! would be. `remove` reports none, because the planner then expects the sandbox to be absent.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{SandboxSpec, SavedMemory};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_settings::{SimulatedConfig, VolumesConfig};
use sandkeeper_vocabulary::capabilities::{
    ENFORCED_RESERVATIONS, MACHINE_PREFIX, RESERVATIONS, RESIZE, SAVE_MEMORY,
};
use tokio::sync::mpsc;

use super::exec::ExecError;
use super::shim_client::Guards;
use super::supervisor::Channel;
use super::waiting::Waiting;
use super::{
    CreateError, Exited, Lifecycle, LogError, Measurement, Recovered, Resources, RuntimeFault,
    SandboxVolumes, Suspension, Tasks,
};

/// The feature of the agents that can restore what a simulated one saves.
fn machine_feature() -> String {
    format!("{MACHINE_PREFIX}simulated")
}

/// A runtime that starts nothing. Its sandboxes exist only in this process's memory.
#[derive(Debug)]
pub struct Simulated {
    start_time: Duration,
    failure_rate: f64,
    rng: Mutex<StdRng>,
    running: Mutex<BTreeSet<String>>,
    volumes: SandboxVolumes,
    /// Only starts with volumes can be given up.
    waiting: Waiting,
    exits: mpsc::Sender<Exited>,
}

impl Simulated {
    /// One agent's runtime. `index` gives each agent of a process its own random sequence.
    pub fn new(
        config: &SimulatedConfig,
        volumes: &VolumesConfig,
        index: u64,
        exits: mpsc::Sender<Exited>,
    ) -> Self {
        Self {
            start_time: config.start_time,
            failure_rate: config.failure_rate.clamp(0.0, 1.0),
            rng: Mutex::new(StdRng::seed_from_u64(config.seed.wrapping_add(index))),
            running: Mutex::default(),
            volumes: SandboxVolumes::simulated(volumes),
            waiting: Waiting::default(),
            exits,
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.running.lock()
    }

    /// Ends a sandbox and reports its exit, unless it has ended.
    async fn report_exit(&self, sandbox_id: &str, saved_memory: Option<SavedMemory>) {
        let was_running = self.running().remove(sandbox_id);
        if !was_running {
            return;
        }
        self.volumes.release(sandbox_id);
        let reason = "exited with code 0".to_owned();
        let exit = Ended { exit_code: Some(0), reason, saved_memory, ..Ended::default() };
        // The receiver is closed only when the agent shuts down.
        let _ = self.exits.send(Exited { sandbox_id: sandbox_id.to_owned(), exit }).await;
    }
}

impl Resources for Simulated {
    fn features(&self) -> Vec<String> {
        // Its sandboxes use nothing, so each has what it reserves.
        let features = [RESIZE, SAVE_MEMORY, RESERVATIONS, ENFORCED_RESERVATIONS];
        features.into_iter().map(str::to_owned).chain([machine_feature()]).collect()
    }

    fn runs_workloads(&self) -> bool {
        false
    }

    fn guards(&self) -> Option<&Guards> {
        None
    }

    fn volumes(&self) -> &SandboxVolumes {
        &self.volumes
    }
}

#[async_trait]
impl Lifecycle for Simulated {
    fn admit(&self, _spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        Ok(())
    }

    async fn recover(&self) -> Result<Vec<Recovered>, RuntimeFault> {
        Ok(Vec::new())
    }

    fn announce(&self, sandbox: &SandboxSpec) {
        if !sandbox.volumes.is_empty() {
            self.waiting.announce(sandbox);
        }
    }

    async fn create(&self, order: Order) -> Result<(), CreateError> {
        if !order.spec.volumes.is_empty() {
            let _entry = self.waiting.enter(&order.spec);
            Box::pin(self.volumes.mount_all(&order.spec, &self.waiting)).await?;
        }
        let fails = {
            let mut rng = self.rng.lock();
            rng.random_bool(self.failure_rate)
        };
        if !self.start_time.is_zero() {
            tokio::time::sleep(self.start_time).await;
        }
        if fails {
            self.volumes.release(&order.spec.sandbox_id);
            return Err(CreateError::Start("the simulated start failed".to_owned()));
        }
        self.running().insert(order.spec.sandbox_id.clone());
        Ok(())
    }

    fn give_up(&self, sandbox_id: &str) {
        self.waiting.give_up(sandbox_id);
    }

    fn waits_for(&self, sandbox_id: &str) -> Option<String> {
        self.volumes.waits_for(sandbox_id)
    }

    /// No simulated sandbox predates its runtime.
    async fn adopt(&self, _sandbox_id: &str, _cluster_id: &str) -> Result<(), RuntimeFault> {
        Ok(())
    }

    async fn end(&self, sandbox_id: &str, _grace: Duration) -> Result<(), RuntimeFault> {
        self.report_exit(sandbox_id, None).await;
        Ok(())
    }

    async fn remove(&self, sandbox_id: &str, _grace: Duration) -> Result<(), RuntimeFault> {
        self.running().remove(sandbox_id);
        self.volumes.release(sandbox_id);
        Ok(())
    }

    async fn release(&self) {}
}

#[async_trait]
impl Suspension for Simulated {
    fn can_freeze(&self) -> bool {
        true
    }

    async fn set_frozen(&self, _sandbox_id: &str, _frozen: bool) -> Result<(), RuntimeFault> {
        Ok(())
    }

    async fn save(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        tokio::time::sleep(self.start_time).await;
        self.report_exit(sandbox_id, Some(SavedMemory { machine: machine_feature(), key: [0; 32] })).await;
        Ok(())
    }
}

#[async_trait]
impl Tasks for Simulated {
    async fn connect(&self, _sandbox_id: &str) -> Result<Option<Channel>, ExecError> {
        let reason = "the simulated runtime runs no processes, so it cannot run commands or copy files";
        Err(ExecError::NotSupported(reason.to_owned()))
    }

    fn log(&self, _sandbox_id: &str) -> Result<PathBuf, LogError> {
        Err("the simulated runtime keeps no logs".into())
    }
}

impl Measurement for Simulated {}
