//! The metrics and the readiness of the agents in this process. A process has several only if they are simulated, and
//! its metrics are then their sums.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use sandkeeper_proto::v1;
use sandkeeper_telemetry::endpoint::{Endpoint, Monitored};
use sandkeeper_telemetry::metrics::{Labels, encode, latency_histogram, timestamp};
use sandkeeper_transport::tls::Credentials;
use sandkeeper_volumes::disk_space::Space;
use sandkeeper_volumes::{Inventory, Volumes};
use tokio::sync::watch;

use crate::capacity::Capacity;
use crate::errors::HostProblem;

/// The values of the label `state`.
pub const STATES: [&str; 5] = ["starting", "running", "stopping", "exited", "failed"];

static STARTS: LazyLock<Operations> = LazyLock::new(|| {
    Operations::new(&[Outcome::Ok, Outcome::Failed, Outcome::HostError, Outcome::Cancelled])
});
static PULLS: LazyLock<Operations> =
    LazyLock::new(|| Operations::new(&[Outcome::Ok, Outcome::Failed, Outcome::Cancelled]));
static EGRESS: LazyLock<Family<Labels<2>, Counter>> = LazyLock::new(|| {
    let decisions = Family::<Labels<2>, Counter>::default();
    for outcome in ["allowed", "refused", "failed"] {
        for protocol in ["dns", "tcp", "tls", "http", "https"] {
            decisions.get_or_create(&[("outcome", outcome), ("protocol", protocol)]).inc_by(0);
        }
    }
    decisions
});
static EVICTIONS: LazyLock<Family<Labels<1>, Counter>> = LazyLock::new(Family::default);
static LOAD: Mutex<Load> = Mutex::new(Load { used_bytes: 0, usable_bytes: 0, is_busy: false });
static SOURCES: Mutex<Vec<Weak<Source>>> = Mutex::new(Vec::new());
static CREDENTIALS: Mutex<Option<Credentials>> = Mutex::new(None);

type Number = Gauge<u64, AtomicU64>;
pub type ByteCounter = Counter;

/// The metrics of images that are loaded on demand.
pub static ON_DEMAND: LazyLock<OnDemand> = LazyLock::new(|| OnDemand {
    starts: Counter::default(),
    fallbacks: Counter::default(),
    awaited_bytes: Counter::default(),
    ahead_bytes: Counter::default(),
    waiting: Number::default(),
    waits: Operations::new(&[Outcome::Ok, Outcome::Failed, Outcome::Cancelled]),
});

/// See [`ON_DEMAND`], and `register_on_demand` for the fields.
pub struct OnDemand {
    pub starts: Counter,
    pub fallbacks: Counter,
    pub awaited_bytes: ByteCounter,
    pub ahead_bytes: ByteCounter,
    pub waiting: Number,
    waits: Operations,
}

/// How a start or a pull ended.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    Ok,
    Failed,
    /// A start failed for a reason that another host may not have.
    HostError,
    Cancelled,
}

impl Outcome {
    fn label(self) -> Labels<1> {
        let value = match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::HostError => "host_error",
            Self::Cancelled => "cancelled",
        };
        [("outcome", value)]
    }
}

/// Operations by outcome, and the duration of those that succeeded.
struct Operations {
    count: Family<Labels<1>, Counter>,
    seconds: Histogram,
}

impl Operations {
    fn new(outcomes: &[Outcome]) -> Self {
        let count = Family::<Labels<1>, Counter>::default();
        // A rate needs a sample from before the first increment.
        for outcome in outcomes {
            count.get_or_create(&outcome.label()).inc_by(0);
        }
        Self { count, seconds: latency_histogram() }
    }
}

/// Records one operation when it is dropped: as cancelled, unless it is finished.
pub struct Timer {
    operations: &'static Operations,
    outcome: Outcome,
    began: Instant,
}

impl Timer {
    pub fn start_of_sandbox() -> Self {
        Self { operations: &STARTS, outcome: Outcome::Cancelled, began: Instant::now() }
    }

    pub fn pull_of_image() -> Self {
        Self { operations: &PULLS, outcome: Outcome::Cancelled, began: Instant::now() }
    }

    pub fn wait_for_file() -> Self {
        Self { operations: &ON_DEMAND.waits, outcome: Outcome::Cancelled, began: Instant::now() }
    }

    pub fn finish(mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.operations.count.get_or_create(&self.outcome.label()).inc();
        if matches!(self.outcome, Outcome::Ok) {
            self.operations.seconds.observe(self.began.elapsed().as_secs_f64());
        }
    }
}

/// What an agent's event loop last published.
#[derive(Clone, Copy, Default)]
pub struct Snapshot {
    pub sessions: u64,
    pub has_leader: bool,
    /// In the order of [`STATES`].
    pub sandboxes: [u64; STATES.len()],
    pub capacity: Capacity,
    pub allocated: Capacity,
}

/// One agent's part of the metrics. It counts until it is dropped.
pub struct Source {
    snapshot: Mutex<Snapshot>,
    volumes: Option<VolumeSource>,
}

struct VolumeSource {
    inventory: watch::Receiver<Inventory>,
    status: watch::Receiver<v1::VolumeStatus>,
}

impl Source {
    pub fn register(volumes: Option<&Volumes>) -> Arc<Self> {
        let volumes =
            volumes.map(|volumes| VolumeSource { inventory: volumes.inventory(), status: volumes.status() });
        let source = Arc::new(Self { snapshot: Mutex::default(), volumes });
        SOURCES.lock().push(Arc::downgrade(&source));
        source
    }

    pub fn publish(&self, snapshot: Snapshot) {
        *self.snapshot.lock() = snapshot;
    }

    fn all() -> Vec<Arc<Self>> {
        let mut sources = SOURCES.lock();
        sources.retain(|source| source.strong_count() > 0);
        sources.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Counts a decision of the egress proxy.
pub fn count_egress(protocol: v1::EgressProtocol, outcome: v1::EgressOutcome, count: u64) {
    let protocol = match protocol {
        v1::EgressProtocol::Dns => "dns",
        v1::EgressProtocol::Tcp | v1::EgressProtocol::Unspecified => "tcp",
        v1::EgressProtocol::Tls => "tls",
        v1::EgressProtocol::Http => "http",
        v1::EgressProtocol::Https => "https",
    };
    let outcome = match outcome {
        v1::EgressOutcome::Allowed => "allowed",
        v1::EgressOutcome::Refused => "refused",
        v1::EgressOutcome::Failed | v1::EgressOutcome::Unspecified => "failed",
    };
    EGRESS.get_or_create(&[("outcome", outcome), ("protocol", protocol)]).inc_by(count);
}

/// Counts the sandboxes that were evicted for lack of `resource`.
pub fn count_evictions(resource: &'static str, count: u64) {
    EVICTIONS.get_or_create(&[("resource", resource)]).inc_by(count);
}

/// The real use of an overcommitted agent's sandboxes.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub used_bytes: u64,
    pub usable_bytes: u64,
    pub is_busy: bool,
}

/// Makes scrapes report this load.
pub fn report_load(load: Load) {
    *LOAD.lock() = load;
}

/// Makes scrapes report on this certificate.
pub fn report_credentials(credentials: Credentials) {
    *CREDENTIALS.lock() = Some(credentials);
}

/// Serves the monitoring port of a process with `agents` agents, if there is an `address`.
pub async fn serve(
    address: Option<SocketAddr>,
    data_dir: &Path,
    agents: usize,
) -> Result<Option<Endpoint>, HostProblem> {
    let Some(address) = address else { return Ok(None) };
    let started = Endpoint::start(address, Process { agents, data_dir: data_dir.to_owned() }).await;
    let advice = "choose another address with --listen-http";
    started.map(Some).map_err(|error| format!("cannot listen on {address}: {error}; {advice}").into())
}

struct Process {
    agents: usize,
    data_dir: PathBuf,
}

impl Monitored for Process {
    async fn ready(&self) -> Result<(), String> {
        let snapshots: Vec<_> = Source::all().iter().map(|source| *source.snapshot.lock()).collect();
        let problem = if snapshots.len() < self.agents {
            "the agent is starting: it needs its runtime, its certificate and the records of its sandboxes"
        } else if snapshots.iter().any(|agent| agent.sessions == 0) {
            "the agent has no session with a control node; its log says why"
        } else if snapshots.iter().any(|agent| !agent.has_leader) {
            "the agent has no session with a leader"
        } else {
            return Ok(());
        };
        Err(problem.to_owned())
    }

    fn scrape(&self, is_ready: bool) -> Result<String, fmt::Error> {
        let to = &mut Registry::with_prefix("sandkeeper");
        let sources = Source::all();
        gauge(to, "agent_ready", "1 if the agent has a session with the leader", u64::from(is_ready));
        register_snapshots(to, &sources);
        to.register("agent_starts", "Sandbox starts that have ended, by outcome", STARTS.count.clone());
        to.register("agent_start_seconds", "Time until a sandbox ran and was ready", STARTS.seconds.clone());
        to.register("agent_image_pulls", "Image pulls that have ended, by outcome", PULLS.count.clone());
        to.register(
            "agent_image_pull_seconds",
            "Time to download and unpack an image",
            PULLS.seconds.clone(),
        );
        to.register(
            "agent_egress_decisions",
            "Decisions of the egress proxy, by outcome and protocol",
            EGRESS.clone(),
        );
        to.register(
            "agent_evictions",
            "Sandboxes and builds evicted under pressure, by resource",
            EVICTIONS.clone(),
        );
        register_load(to);
        register_on_demand(to);
        register_volumes(to, &sources);
        if let Ok(disk) = Space::of(&self.data_dir) {
            gauge(to, "agent_disk_free_bytes", "Free space for the data directory", disk.free);
            gauge(to, "agent_disk_size_bytes", "Size of the data directory's file system", disk.total);
        }
        register_credentials(to);
        encode(to)
    }
}

fn gauge(to: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge = Number::default();
    gauge.set(value);
    to.register(name, help, gauge);
}

fn register_snapshots(to: &mut Registry, sources: &[Arc<Source>]) {
    let sandboxes = Family::<Labels<1>, Number>::default();
    let capacity = Family::<Labels<1>, Number>::default();
    let allocated = Family::<Labels<1>, Number>::default();
    let mut sessions = 0;
    for agent in sources.iter().map(|source| *source.snapshot.lock()) {
        sessions += agent.sessions;
        for (state, count) in STATES.into_iter().zip(agent.sandboxes) {
            sandboxes.get_or_create(&[("state", state)]).inc_by(count);
        }
        for (family, amount) in [(&capacity, agent.capacity), (&allocated, agent.allocated)] {
            let Capacity { slots, cpu_millis, memory_bytes } = amount;
            for (name, value) in
                [("slots", slots), ("cpu_millis", cpu_millis), ("memory_bytes", memory_bytes)]
            {
                family.get_or_create(&[("resource", name)]).inc_by(value);
            }
        }
    }
    gauge(to, "agent_control_sessions", "Control nodes with which the agent has a session", sessions);
    to.register("agent_sandboxes", "Sandboxes on the agent, by state", sandboxes);
    to.register("agent_capacity", "Capacity that the agent offers, by resource", capacity);
    to.register("agent_capacity_allocated", "Capacity that its sandboxes hold, by resource", allocated);
}

fn register_on_demand(to: &mut Registry) {
    let OnDemand { starts, fallbacks, awaited_bytes, ahead_bytes, waiting, waits } = &*ON_DEMAND;
    to.register(
        "agent_image_on_demand_starts",
        "Starts that loaded a cluster image on demand",
        starts.clone(),
    );
    to.register("agent_image_whole_starts", "Starts that used a whole cluster image", fallbacks.clone());
    to.register("agent_image_awaited_bytes", "Bytes downloaded while a reader waited", awaited_bytes.clone());
    to.register("agent_image_ahead_bytes", "Bytes of files downloaded before their use", ahead_bytes.clone());
    to.register("agent_image_files_awaited", "Files that sandboxes are waiting for", waiting.clone());
    to.register(
        "agent_image_file_waits",
        "Waits for a file that have ended, by outcome",
        waits.count.clone(),
    );
    to.register(
        "agent_image_file_wait_seconds",
        "Time that a reader waited for a file",
        waits.seconds.clone(),
    );
}

fn register_load(to: &mut Registry) {
    let Load { used_bytes, usable_bytes, is_busy } = *LOAD.lock();
    gauge(
        to,
        "agent_memory_used_bytes",
        "Memory that the sandboxes of an overcommitted agent hold",
        used_bytes,
    );
    gauge(to, "agent_memory_usable_bytes", "Memory that they may hold before evictions begin", usable_bytes);
    gauge(to, "agent_busy", "1 if the agent is overcommitted, and its real use is high", u64::from(is_busy));
}

fn register_volumes(to: &mut Registry, sources: &[Arc<Source>]) {
    let mut copies = 0;
    let mut mounted = 0;
    let mut bytes = 0;
    let mut transfers = 0;
    let mut failing = 0;
    for VolumeSource { inventory, status } in sources.iter().filter_map(|source| source.volumes.as_ref()) {
        for copy in &inventory.borrow().copies {
            copies += 1;
            mounted += u64::from(copy.mounted);
            bytes += copy.size_bytes;
        }
        for transfer in status.borrow().activities.iter().filter_map(|activity| activity.transfer.as_ref()) {
            transfers += 1;
            failing += u64::from(!transfer.error.is_empty());
        }
    }
    gauge(to, "agent_volume_copies", "Copies of volumes on the agent", copies);
    gauge(to, "agent_volumes_mounted", "Copies that are mounted", mounted);
    gauge(to, "agent_volume_size_bytes", "Total size of the copies", bytes);
    gauge(to, "agent_volume_transfers", "Uploads and downloads that have not completed", transfers);
    gauge(to, "agent_volume_transfers_failing", "Transfers whose last attempt failed", failing);
}

fn register_credentials(to: &mut Registry) {
    let credentials = CREDENTIALS.lock().clone();
    let expiry = timestamp(credentials.as_ref().map(Credentials::expires)).unsigned_abs();
    let help =
        "Unix time at which the agent's certificate or one of its CAs expires; 0 without a certificate";
    gauge(to, "tls_certificate_expiry_timestamp_seconds", help, expiry);
    let failures = Counter::<u64, AtomicU64>::default();
    failures.inner().store(credentials.as_ref().map_or(0, Credentials::reload_failures), Ordering::Relaxed);
    to.register("tls_reload_failures", "Changes of the TLS directory that could not be loaded", failures);
}
