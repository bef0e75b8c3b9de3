//! The metrics of a control node.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-control`.
//!
//! This file has those that other crates update through `Arc<Metrics>`. `scraped` has those that are computed at each
//! scrape, and the other modules those of their subjects.

#![allow(missing_docs, reason = "only sibling crates use what is not re-exported")]

mod backups;
mod creates;
mod fleet;
mod labels;
mod pools;
mod scraped;
mod templates;
mod tls;
mod volumes;

use std::fmt;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use sandkeeper_control_ingress::bounds;
pub use sandkeeper_telemetry::metrics::DROPPED_LOG_LINES;

use self::backups::BackupMetrics;
use self::creates::CreateMetrics;
use self::fleet::FleetMetrics;
pub use self::labels::{CallLabels, CommandLabels, Number, OneLabel};
use self::pools::PoolMetrics;
use self::scraped::Scraped;
pub use self::scraped::Sources;
use self::templates::TemplateMetrics;
use self::tls::TlsMetrics;
use self::volumes::VolumeMetrics;

/// The prefix of every name.
const PREFIX: &str = "sandkeeper";

/// The metrics that are updated as events happen.
pub struct Metrics {
    /// Client commands that this node has responded to, by kind and result.
    pub commands: Family<CommandLabels, Counter>,
    /// Seconds from a command's arrival at this node to its response.
    pub command_seconds: Histogram,
    /// The decider: deciding one batch, seconds.
    pub decide_seconds: Histogram,
    /// The decider: from the proposal of an entry until it is applied here, seconds.
    pub commit_seconds: Histogram,
    /// The decider: commands of one batch.
    pub batch_commands: Histogram,
    /// Open `MultiplexWrites` calls.
    pub write_sessions: Gauge,
    /// Writes that arrived in them.
    pub multiplexed_writes: Counter,
    /// Watchers of this node right now.
    pub watchers: Gauge,
    /// Watchers that were disconnected for being slow.
    pub watchers_cut_off: Counter,
    /// Sandboxes that became FAILED, by cause. Every node counts all of them as it follows the history.
    pub sandbox_ends: Family<OneLabel, Counter>,
    /// Calls of the applier to agents, by call.
    pub applier_calls: Family<CallLabels, Counter>,
    /// On the leader: agents whose recovery is paused after a mass loss.
    pub recovery_paused: Gauge,
    /// The newest revision at which a majority had the digests that this node has.
    pub digest_confirmed_revision: Number,
    /// Digest mismatches with other nodes, counted once per revision and node.
    pub digest_disagreements: Counter,
    /// How far this node's clock was ahead of the agreed time at its last measurement as leader, seconds.
    pub clock_skew_seconds: Gauge<f64, AtomicU64>,
    /// How far the cluster's time was ahead of the voters' clocks at that measurement, seconds.
    pub time_error_seconds: Gauge<f64, AtomicU64>,
    /// The rate to which bulk data is slowed down, in bytes per second. 0: it is not.
    pub bulk_rate_limit: Gauge,
    /// Calls that were denied or cut off for their credentials, by reason.
    pub access_denied: Family<OneLabel, Counter>,
    pub creates: CreateMetrics,
    pub volumes: VolumeMetrics,
    pub templates: TemplateMetrics,
    pub tls: TlsMetrics,
    pub backups: BackupMetrics,
    /// Calls rejected by a rate or concurrency limit, by limit.
    pub limited_calls: Family<OneLabel, Counter>,
    pub ingress: bounds::Counters,
    registry: Registry,
    fleet: FleetMetrics,
    pools: PoolMetrics,
    scraped: Scraped,
    /// Serializes scrapes, so that none sees another's values.
    scrape: Mutex<()>,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

/// 0.1 ms to 13 s: from a read in memory to a deadline.
fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 18))
}

impl Metrics {
    /// Creates the metrics, all at zero.
    pub fn new() -> Self {
        let mut metrics = Self {
            commands: Family::default(),
            command_seconds: seconds(),
            decide_seconds: seconds(),
            commit_seconds: seconds(),
            batch_commands: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
            write_sessions: Gauge::default(),
            multiplexed_writes: Counter::default(),
            watchers: Gauge::default(),
            watchers_cut_off: Counter::default(),
            sandbox_ends: Family::default(),
            applier_calls: Family::default(),
            recovery_paused: Gauge::default(),
            digest_confirmed_revision: Number::default(),
            digest_disagreements: Counter::default(),
            clock_skew_seconds: Gauge::default(),
            time_error_seconds: Gauge::default(),
            bulk_rate_limit: Gauge::default(),
            access_denied: Family::default(),
            creates: CreateMetrics::default(),
            volumes: VolumeMetrics::default(),
            templates: TemplateMetrics::default(),
            tls: TlsMetrics::default(),
            backups: BackupMetrics::default(),
            limited_calls: Family::default(),
            ingress: bounds::Counters::default(),
            registry: Registry::with_prefix(PREFIX),
            fleet: FleetMetrics::default(),
            pools: PoolMetrics::default(),
            scraped: Scraped::default(),
            scrape: Mutex::default(),
        };
        // A rate needs a sample from before the first increment.
        for value in ["exit_0", "exit_other", "no_exit_code"] {
            metrics.sandbox_ends.get_or_create(&OneLabel { name: "how", value }).inc_by(0);
        }
        metrics.register();
        metrics
    }

    fn register(&mut self) {
        let to = &mut self.registry;
        to.register("commands", "Client commands that received a response", self.commands.clone());
        to.register(
            "command_seconds",
            "Time from the arrival of a command to its response",
            self.command_seconds.clone(),
        );
        to.register("decide_seconds", "Time to decide one batch of commands", self.decide_seconds.clone());
        to.register(
            "commit_seconds",
            "Time from proposing an entry to applying it",
            self.commit_seconds.clone(),
        );
        to.register("batch_commands", "Commands per decider batch", self.batch_commands.clone());
        to.register("write_sessions", "Open sessions of multiplexed writes", self.write_sessions.clone());
        to.register(
            "multiplexed_writes",
            "Writes that arrived in a session",
            self.multiplexed_writes.clone(),
        );
        to.register("watchers", "Open watches on this node", self.watchers.clone());
        to.register(
            "watchers_cut_off",
            "Watchers disconnected for being too slow",
            self.watchers_cut_off.clone(),
        );
        to.register("sandbox_ends", "Sandboxes that exited or failed", self.sandbox_ends.clone());
        to.register("applier_calls", "Calls from the applier to agents", self.applier_calls.clone());
        to.register(
            "recovery_paused",
            "On the leader: agents whose recovery is paused because most agents were lost at the same time",
            self.recovery_paused.clone(),
        );
        to.register(
            "digest_confirmed_revision",
            "Newest revision at which a majority confirmed this node's digests",
            self.digest_confirmed_revision.clone(),
        );
        to.register(
            "digest_disagreements",
            "Digests from other nodes that differed from this node's",
            self.digest_disagreements.clone(),
        );
        to.register(
            "clock_skew_seconds",
            "Offset of this node's clock ahead of the agreed time, as last measured by the leader",
            self.clock_skew_seconds.clone(),
        );
        to.register(
            "time_error_seconds",
            "Offset of the cluster's time ahead of most voters' clocks, as last measured by the leader",
            self.time_error_seconds.clone(),
        );
        to.register(
            "bulk_rate_limit_bytes",
            "Bytes per second to which this node limits bulk data, because its link was delayed; 0 without a limit",
            self.bulk_rate_limit.clone(),
        );
        to.register(
            "access_denied",
            "Calls that were denied or cut off for their credentials",
            self.access_denied.clone(),
        );
        to.register(
            "limited_calls",
            "Calls rejected by a rate or concurrency limit",
            self.limited_calls.clone(),
        );
        self.ingress.register(to);
        self.creates.register(to);
        self.volumes.register(to);
        self.templates.register(to);
        self.tls.register(to);
        self.backups.register(to);
        self.fleet.register(to);
        self.pools.register(to);
        self.scraped.register(to);
    }

    /// The text of a scrape (OpenMetrics).
    ///
    /// # Errors
    /// If a metric cannot be encoded.
    pub fn scrape(&self, sources: &Sources<'_>) -> Result<String, fmt::Error> {
        let _one = self.scrape.lock();
        self.fleet.compute(sources.state, sources.busy_agents);
        self.pools.compute(sources.state);
        self.scraped.compute(sources);
        self.volumes.compute(sources.state, sources.now, sources.failing_transfers);
        self.templates.compute(sources.state, sources.now);
        sandkeeper_telemetry::metrics::encode(&self.registry)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sandkeeper_control_consensus::history::digests_of;
    use sandkeeper_control_consensus::raft::history::Fetching;
    use sandkeeper_control_consensus::raft::node::{NodeStatus, Role};
    use sandkeeper_control_log::raft_types::Member;
    use sandkeeper_control_log::storage::log::LogStats;
    use sandkeeper_control_log::storage::space::DiskUsage;
    use sandkeeper_statemachine::State;
    use test_lives::world::World;

    use super::*;

    fn status(state: &State) -> NodeStatus {
        NodeStatus {
            node_id: 1,
            member: Member::default(),
            cluster_id: None,
            role: Role::Leader,
            term: 7,
            leader: Some(1),
            last_log_index: Some(12),
            applied: None,
            snapshot: None,
            purged: None,
            digests: digests_of(state),
            oldest_revision: 1,
            fetching: Fetching { missing_entries: 5, fetched_entries: 7, thrown_away: 1 },
            quorum_heard: None,
            members: Vec::new(),
            removed: false,
        }
    }

    #[test]
    fn a_scrape_reports_current_values() {
        let metrics = Metrics::new();
        metrics.commands.get_or_create(&CommandLabels { kind: "create_sandbox", result: "NAME_TAKEN" }).inc();
        metrics.applier_calls.get_or_create(&CallLabels { call: "create" }).inc();
        let mut world = World::with_agent();
        world.create_strong("web");
        let log = LogStats { fsyncs: 3, fsync_nanos: 1_500_000_000, ..LogStats::default() };
        let status = status(&world.state);
        let sources = Sources {
            status: &status,
            serves: true,
            state: &world.state,
            sessions: 2,
            busy_agents: 1,
            failing_transfers: 3,
            now: world.state.last_time(),
            queue: 5,
            log,
            log_unfinished: Duration::from_millis(250),
            room: DiskUsage { total: 800, free: 70, mark: 80, low: true },
        };
        let text = metrics.scrape(&sources).unwrap();
        let expected = [
            "sandkeeper_commands_total{kind=\"create_sandbox\",result=\"NAME_TAKEN\"} 1",
            "sandkeeper_applier_calls_total{call=\"create\"} 1",
            "sandkeeper_digest_disagreements_total 0",
            "sandkeeper_raft_term 7",
            "sandkeeper_raft_is_leader 1",
            "sandkeeper_sandboxes{phase=\"ALLOCATED\"} 1",
            "sandkeeper_sandboxes{phase=\"RUNNING\"} 0",
            "sandkeeper_agents{status=\"READY\"} 1",
            "sandkeeper_capacity_total{resource=\"slots\"} 100",
            "sandkeeper_capacity{resource=\"slots\"} 100",
            "sandkeeper_capacity_allocated{resource=\"slots\"} 1",
            "sandkeeper_agents_busy 1",
            "sandkeeper_devices_offered 0",
            "sandkeeper_requests_remembered 1",
            "sandkeeper_agent_sessions 2",
            "sandkeeper_decider_queue_commands 5",
            "sandkeeper_log_fsyncs_total 3",
            "sandkeeper_log_fsync_seconds_total 1.5",
            "sandkeeper_log_unfinished_seconds 0.25",
            "sandkeeper_disk_free_bytes 70",
            "sandkeeper_disk_low_water_bytes 80",
            "sandkeeper_disk_low 1",
            "sandkeeper_dropped_log_lines_total 0",
            "sandkeeper_sandboxes{phase=\"STOPPED\"} 0",
            "sandkeeper_volume_transfers_failing 3",
        ];
        for line in expected {
            assert!(text.lines().any(|found| found == line), "{line} is missing in:\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }
}
