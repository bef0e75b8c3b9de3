//! The model of the process runtime. It lives and dies with the agent's process.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rand::RngExt;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::lease::{LeaseFlusher, LeaseTerms};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::table::{Order, Phase};
use sandkeeper_agent_jobs::run_recorded;
use sandkeeper_agent_runtimes::runtime::{
    CreateError, Exited, Guards, JobError, Lifecycle, LogError, Measurement, Recovered, Resources,
    RuntimeFault, SandboxVolumes, Suspension, Tasks,
};
use sandkeeper_agent_settings::{AgentConfig, SimulatedConfig};
use sandkeeper_agent_shim::{Instructions, SandboxDir, VERSION};
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::v1::{JobResult, JobTask, OfferedDevices};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::machine::Machine;
use super::shim::Shim;

/// How long a start or a lease change waits for acknowledgements to be written.
const LEASE_DEADLINE: Duration = Duration::from_secs(5);

/// The sandboxes that a new agent finds, by id.
pub(super) type Records = Arc<Mutex<BTreeMap<String, Arc<Shim>>>>;

/// What differs between the runtimes of the agents.
#[derive(Clone)]
pub(super) struct Offer {
    pub(super) has_reservations: bool,
    pub(super) devices: Option<watch::Sender<OfferedDevices>>,
}

pub(super) struct ModelRuntime {
    /// The parent of the sandboxes' directories.
    dir: PathBuf,
    grace: Duration,
    starts: SimulatedConfig,
    offer: Offer,
    machine: Arc<Machine>,
    records: Records,
    lease: Arc<LeaseFlusher>,
    volumes: Arc<SandboxVolumes>,
    /// Cancels the wait of each start for its volumes.
    mounting: Mutex<BTreeMap<String, CancellationToken>>,
    handles: Arc<Mutex<BTreeMap<String, Arc<Handle>>>>,
    exits: mpsc::Sender<Exited>,
    released: CancellationToken,
}

/// A shim whose exit has not been reported.
struct Handle {
    shim: Arc<Shim>,
    /// The newest instructions, delivered or not.
    wanted: Mutex<Instructions>,
    reported: CancellationToken,
}

impl ModelRuntime {
    pub(super) fn open(
        config: &AgentConfig,
        starts: SimulatedConfig,
        offer: Offer,
        machine: Arc<Machine>,
        records: Records,
        volumes: SandboxVolumes,
        exits: mpsc::Sender<Exited>,
    ) -> Result<Self, FileFault> {
        Ok(Self {
            dir: config.data_dir.join("sandboxes"),
            grace: config.terminate_grace,
            lease: Arc::new(LeaseFlusher::open(&config.data_dir, &machine.boot_id())?),
            volumes: Arc::new(volumes),
            mounting: Mutex::default(),
            starts,
            offer,
            machine,
            records,
            handles: Arc::default(),
            exits,
            released: CancellationToken::new(),
        })
    }

    fn handle(&self, sandbox_id: &str) -> Option<Arc<Handle>> {
        self.handles.lock().get(sandbox_id).cloned()
    }

    /// Replaces the sandbox's record, as the process runtime does. An earlier shim with this id keeps running.
    fn prepare(&self, spec: &Arc<SandboxSpec>, first: &Instructions) -> Result<Arc<Shim>, RuntimeFault> {
        self.clear(&spec.sandbox_id)?;
        let dir = SandboxDir::new(self.dir.join(&spec.sandbox_id));
        files::create_private_directory(dir.path())?;
        dir.write_instructions(first)?;
        let shim = Arc::new(Shim::new(&self.machine, Arc::clone(spec), dir));
        self.records.lock().insert(spec.sandbox_id.clone(), Arc::clone(&shim));
        Ok(shim)
    }

    fn clear(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        self.records.lock().remove(sandbox_id);
        Ok(files::remove(&self.dir.join(sandbox_id))?)
    }

    /// Reports the shim's exit when it comes.
    fn watch(&self, shim: Arc<Shim>, instructions: Instructions) {
        let id = shim.spec.sandbox_id.clone();
        let handle =
            Arc::new(Handle { shim, wanted: Mutex::new(instructions), reported: CancellationToken::new() });
        self.handles.lock().insert(id.clone(), Arc::clone(&handle));
        let (handles, exits) = (Arc::clone(&self.handles), self.exits.clone());
        let volumes = Arc::clone(&self.volumes);
        tokio::spawn(self.released.clone().run_until_cancelled_owned(async move {
            handle.shim.gone.cancelled().await;
            volumes.release(&id);
            // The receiver is closed only when the agent shuts down.
            let _ = exits.send(Exited { sandbox_id: id.clone(), exit: handle.shim.ended() }).await;
            handles.lock().remove(&id);
            handle.reported.cancel();
        }));
    }

    /// Starts a sandbox whose volumes are mounted.
    async fn start(&self, order: Order, images: Vec<PathBuf>) -> Result<(), CreateError> {
        let Order { spec, expires_at, lease, heard, .. } = order;
        let grace = spec.termination_grace.unwrap_or(self.grace);
        let first =
            Instructions { version: VERSION, expires_at, lease, leased_since: BootTime::now(), grace };
        let too_late = || CreateError::Here("the lease expired before the sandbox started".to_owned());
        if let Some(terms) = lease
            && !self.lease.holds(terms, heard, LEASE_DEADLINE).await
        {
            return Err(too_late());
        }
        tokio::time::sleep(self.starts.start_time).await;
        if rand::rng().random_bool(self.starts.failure_rate) {
            return Err(CreateError::Start("the simulated start failed".to_owned()));
        }
        let shim = self.prepare(&spec, &first)?;
        let (started, has_started) = oneshot::channel();
        self.machine.spawn({
            let (shim, machine) = (Arc::clone(&shim), Arc::clone(&self.machine));
            let (lease_file, first) = (self.lease.path().to_owned(), first.clone());
            Box::pin(async move { shim.run(&machine, &lease_file, first, &images, started).await })
        });
        if has_started.await.is_err() {
            self.clear(&spec.sandbox_id)?;
            return Err(too_late());
        }
        self.watch(shim, first);
        Ok(())
    }

    fn recover_one(&self, shim: &Arc<Shim>) -> Result<Recovered, RuntimeFault> {
        let instructions = shim.dir.read_instructions().map_err(FileFault::of("read", shim.dir.path()))?;
        let instructions = instructions.expect("the instructions are written before the record");
        let order = Order {
            spec: Arc::clone(&shim.spec),
            expires_at: instructions.expires_at,
            expire_time: None,
            lease: instructions.lease,
            heard: None,
            idle_timeout: None,
        };
        if shim.gone.is_cancelled() {
            return Ok(Recovered::exited(order, &shim.ended()));
        }
        self.volumes.keep_for(&shim.spec);
        self.watch(Arc::clone(shim), instructions);
        shim.sighup.notify_one();
        Ok(Recovered { order, phase: Phase::Running, expired: false, lease_over: false, evicted: false })
    }
}

impl Resources for ModelRuntime {
    fn features(&self) -> Vec<String> {
        let reservations = self.offer.has_reservations.then_some("reservations");
        ["jobs", "job-limits", "claim-namespace", "resize"]
            .into_iter()
            .chain(reservations)
            .map(str::to_owned)
            .collect()
    }

    fn devices(&self) -> Option<watch::Receiver<OfferedDevices>> {
        self.offer.devices.as_ref().map(watch::Sender::subscribe)
    }

    /// There is nothing to probe, dial or measure.
    fn runs_workloads(&self) -> bool {
        false
    }

    fn guards(&self) -> Option<&Guards> {
        None
    }

    fn lease(&self) -> Option<Arc<LeaseFlusher>> {
        Some(Arc::clone(&self.lease))
    }

    fn volumes(&self) -> &SandboxVolumes {
        &self.volumes
    }

    fn directory(&self, sandbox_id: &str) -> Option<PathBuf> {
        Some(self.dir.join(sandbox_id))
    }
}

#[async_trait]
impl Lifecycle for ModelRuntime {
    fn admit(&self, _spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        Ok(())
    }

    async fn recover(&self) -> Result<Vec<Recovered>, RuntimeFault> {
        self.records.lock().values().map(|shim| self.recover_one(shim)).collect()
    }

    fn announce(&self, sandbox: &SandboxSpec) {
        if !sandbox.volumes.is_empty() {
            self.mounting.lock().entry(sandbox.sandbox_id.clone()).or_default();
        }
    }

    async fn create(&self, order: Order) -> Result<(), CreateError> {
        let id = order.spec.sandbox_id.clone();
        let given_up = self.mounting.lock().get(&id).cloned().unwrap_or_default();
        let mounted = given_up.run_until_cancelled(Box::pin(self.volumes.attach(&order.spec))).await;
        self.mounting.lock().remove(&id);
        let images = mounted.ok_or_else(|| CreateError::Start("the start was given up".to_owned()))??;
        self.start(order, images).await.inspect_err(|_| self.volumes.release(&id))
    }

    fn give_up(&self, sandbox_id: &str) {
        self.mounting.lock().get(sandbox_id).inspect(|given_up| given_up.cancel());
    }

    fn instruct(&self, sandbox_id: &str, expires_at: Option<BootTime>, lease: Option<LeaseTerms>) {
        if let Some(handle) = self.handle(sandbox_id) {
            handle.wanted.lock().update(expires_at, lease);
        }
    }

    async fn deliver(&self, sandbox_id: &str) -> Result<(), RuntimeFault> {
        let Some(handle) = self.handle(sandbox_id) else { return Ok(()) };
        self.lease.is_written(LEASE_DEADLINE).await;
        if !handle.shim.gone.is_cancelled() {
            handle.shim.dir.write_instructions(&handle.wanted.lock())?;
            handle.shim.sighup.notify_one();
        }
        Ok(())
    }

    /// Every sandbox of a simulation already has its cluster's label.
    async fn adopt(&self, _sandbox_id: &str, _cluster_id: &str) -> Result<(), RuntimeFault> {
        Ok(())
    }

    async fn end(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        let Some(handle) = self.handle(sandbox_id) else { return Ok(()) };
        handle.wanted.lock().grace = grace;
        handle.shim.dir.write_instructions(&handle.wanted.lock())?;
        handle.shim.sigterm.notify_one();
        Ok(())
    }

    async fn remove(&self, sandbox_id: &str, grace: Duration) -> Result<(), RuntimeFault> {
        self.end(sandbox_id, grace).await?;
        if let Some(handle) = self.handle(sandbox_id) {
            handle.reported.cancelled().await;
        }
        self.clear(sandbox_id)
    }

    async fn release(&self) {
        self.released.cancel();
    }
}

#[async_trait]
impl Suspension for ModelRuntime {
    fn can_freeze(&self) -> bool {
        true
    }

    async fn set_frozen(&self, sandbox_id: &str, frozen: bool) -> Result<(), RuntimeFault> {
        if let Some(handle) = self.handle(sandbox_id) {
            handle.shim.frozen.send_replace(frozen);
        } else if frozen {
            let what = "it has exited".to_owned();
            return Err(RuntimeFault::Processes { sandbox_id: sandbox_id.to_owned(), what });
        }
        Ok(())
    }

    async fn frozen(&self) -> Vec<String> {
        let handles = self.handles.lock();
        handles.iter().filter(|(_, handle)| *handle.shim.frozen.borrow()).map(|(id, _)| id.clone()).collect()
    }
}

#[async_trait]
impl Tasks for ModelRuntime {
    fn log(&self, _sandbox_id: &str) -> Result<PathBuf, LogError> {
        Err("the simulator keeps no logs".into())
    }

    async fn run_job(&self, sandbox_id: &str, task: &JobTask, lock: File) -> Result<JobResult, JobError> {
        let shim = Arc::clone(&self.handle(sandbox_id).ok_or("the sandbox is not running")?.shim);
        let (task, (respond, response)) = (task.clone(), oneshot::channel());
        self.machine.spawn(Box::pin(async move {
            let result = run_recorded(shim.dir.path(), None, shim.run_job(&task)).await;
            drop(lock);
            if respond.send(result).is_err() {
                mark(Mark::JobOutlivedAgent);
                tracing::info!("a job ended after its agent had stopped waiting");
            }
        }));
        response.await.map_err(|_| "the job's shim was killed".to_owned())?
    }
}

impl Measurement for ModelRuntime {}
