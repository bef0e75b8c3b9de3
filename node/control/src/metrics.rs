//! All metrics of a control node: every name stands in this file or in `volumes`.
//!
//! Counters and histograms are typed handles that others take by `Arc<Metrics>`. Gauges that follow from the state, from
//! Raft or from the log are computed when they are scraped, so that nobody has to keep them.

mod volumes;

use std::fmt::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeLabelSet, LabelSetEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use sandkeeper_statemachine::{AgentStatus, Capacity, Phase, State, Timestamp};

use self::volumes::VolumeMetrics;
use crate::raft::node::{NodeStatus, Role};
use crate::storage::log::LogStats;
use crate::storage::space::DiskUsage;

/// The prefix of every name.
const PREFIX: &str = "sandkeeper";

/// A command of a caller, and what came of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CommandLabels {
    /// What was asked for, such as `create_sandbox`.
    pub kind: &'static str,
    /// `OK`, or the reason of the refusal, such as `NAME_TAKEN`.
    pub result: &'static str,
}

/// A call of the applier to an agent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CallLabels {
    /// What was asked for, such as `create`.
    pub call: &'static str,
}

/// One label with one of a few values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OneLabel {
    /// Its name.
    pub name: &'static str,
    /// Its value.
    pub value: &'static str,
}

impl EncodeLabelSet for CommandLabels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        label(encoder, "kind", self.kind)?;
        label(encoder, "result", self.result)
    }
}

impl EncodeLabelSet for CallLabels {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        label(encoder, "call", self.call)
    }
}

impl EncodeLabelSet for OneLabel {
    fn encode(&self, encoder: &mut LabelSetEncoder<'_>) -> fmt::Result {
        label(encoder, self.name, self.value)
    }
}

fn label(encoder: &mut LabelSetEncoder<'_>, name: &str, value: &str) -> fmt::Result {
    let mut label = encoder.encode_label();
    let mut key = label.encode_label_key()?;
    key.write_str(name)?;
    let mut encoded = key.encode_label_value()?;
    encoded.write_str(value)?;
    encoded.finish()
}

/// A gauge that is never negative.
pub type Number = Gauge<u64, AtomicU64>;
type Numbers = Family<OneLabel, Number>;

/// What is counted as it happens.
pub struct Metrics {
    /// Commands of callers that this node has answered, by kind and result.
    pub commands: Family<CommandLabels, Counter>,
    /// From a command's arrival at this node to its answer, seconds.
    pub command_seconds: Histogram,
    /// The decider: deciding one batch, seconds.
    pub decide_seconds: Histogram,
    /// The decider: from the proposal of an entry until it is applied here, seconds.
    pub commit_seconds: Histogram,
    /// The decider: commands of one batch.
    pub batch_commands: Histogram,
    /// Watchers of this node right now.
    pub watchers: Gauge,
    /// Watchers that were cut off because they were slow.
    pub watchers_cut_off: Counter,
    /// Sandboxes that became FAILED, by how. Every node counts all of them, while it follows the history.
    pub sandbox_ends: Family<OneLabel, Counter>,
    /// Calls of the applier to agents, by call.
    pub applier_calls: Family<CallLabels, Counter>,
    /// On the leader: of so many agents nothing is started elsewhere because they were lost together.
    pub recovery_paused: Gauge,
    /// The newest revision at which a majority had the digests that this node has.
    pub digest_confirmed_revision: Number,
    /// Digests of other nodes, one for each revision and node, that are not this node's.
    pub digest_disagreements: Counter,
    /// How far this node's clock was ahead of the agreed time when it led last and asked last, seconds.
    pub clock_skew_seconds: Gauge<f64, AtomicU64>,
    pub(crate) volumes: VolumeMetrics,
    registry: Registry,
    scraped: Scraped,
    /// One scrape at a time, so that none sees the numbers of another.
    scrape: Mutex<()>,
}

/// What is computed when it is scraped.
#[derive(Default)]
struct Scraped {
    term: Number,
    is_leader: Number,
    has_leader: Number,
    revision: Number,
    oldest_revision: Number,
    history_missing: Number,
    history_fetched: Counter,
    history_thrown_away: Counter,
    last_log_index: Number,
    applied_index: Number,
    snapshot_index: Number,
    purged_index: Number,
    members: Number,
    sandboxes: Numbers,
    agents: Numbers,
    agents_cordoned: Number,
    capacity_total: Numbers,
    capacity_allocated: Numbers,
    capacity_free: Numbers,
    requests: Number,
    sessions: Number,
    queue: Number,
    log_fsyncs: Counter,
    log_fsync_seconds: Counter<f64, AtomicU64>,
    log_groups: Counter,
    log_entries: Counter,
    log_bytes: Counter,
    log_unfinished: Gauge<f64, AtomicU64>,
    disk_free: Number,
    disk_mark: Number,
    disk_low: Number,
}

/// What the computed metrics are computed from.
pub struct Sources<'a> {
    /// Raft.
    pub status: &'a NodeStatus,
    /// Whether it reaches a leader that a majority follows.
    pub serves: bool,
    /// The state.
    pub state: &'a State,
    /// Agents that have a session with this node.
    pub sessions: usize,
    /// Their volume transfers whose last attempt failed.
    pub failing_transfers: usize,
    /// The time of the scrape.
    pub now: Timestamp,
    /// Commands that wait for the decider.
    pub queue: usize,
    /// The log.
    pub log: LogStats,
    /// How long the log's disk has not got further with what it is to write.
    pub log_unfinished: Duration,
    /// The disk.
    pub room: DiskUsage,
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
    /// All at zero.
    pub fn new() -> Self {
        let mut metrics = Self {
            commands: Family::default(),
            command_seconds: seconds(),
            decide_seconds: seconds(),
            commit_seconds: seconds(),
            batch_commands: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
            watchers: Gauge::default(),
            watchers_cut_off: Counter::default(),
            sandbox_ends: Family::default(),
            applier_calls: Family::default(),
            recovery_paused: Gauge::default(),
            digest_confirmed_revision: Number::default(),
            digest_disagreements: Counter::default(),
            clock_skew_seconds: Gauge::default(),
            volumes: VolumeMetrics::default(),
            registry: Registry::with_prefix(PREFIX),
            scraped: Scraped::default(),
            scrape: Mutex::default(),
        };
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
        self.volumes.register(to);
        self.scraped.register(to);
    }

    /// The text of a scrape (OpenMetrics).
    ///
    /// # Errors
    /// Never for a `String`; what a formatter may say.
    pub fn scrape(&self, sources: &Sources<'_>) -> Result<String, fmt::Error> {
        let _one = self.scrape.lock();
        self.scraped.compute(sources);
        self.volumes.compute(sources.state, sources.now, sources.failing_transfers);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

impl Scraped {
    fn register(&self, to: &mut Registry) {
        to.register("raft_term", "Current Raft term", self.term.clone());
        to.register(
            "raft_is_leader",
            "1 if this node is the leader and a majority follows it",
            self.is_leader.clone(),
        );
        to.register(
            "raft_has_leader",
            "1 if this node can reach a leader that a majority follows",
            self.has_leader.clone(),
        );
        to.register("raft_last_log_index", "Index of the last log entry", self.last_log_index.clone());
        to.register("raft_applied_index", "Index of the last applied log entry", self.applied_index.clone());
        to.register(
            "raft_snapshot_index",
            "Index of the last log entry in the newest snapshot",
            self.snapshot_index.clone(),
        );
        to.register("raft_purged_index", "Index of the last purged log entry", self.purged_index.clone());
        to.register("raft_members", "Members of the cluster", self.members.clone());
        to.register("revision", "Current revision of the state", self.revision.clone());
        to.register(
            "oldest_revision",
            "Oldest revision in the retained history",
            self.oldest_revision.clone(),
        );
        to.register(
            "history_missing_entries",
            "History log entries still to be fetched from peers",
            self.history_missing.clone(),
        );
        to.register(
            "history_fetched_entries",
            "History log entries fetched from peers",
            self.history_fetched.clone(),
        );
        to.register(
            "history_thrown_away",
            "Times that history fetched from peers failed verification and was discarded",
            self.history_thrown_away.clone(),
        );
        to.register("sandboxes", "Sandboxes in the state, by phase", self.sandboxes.clone());
        to.register("agents", "Agents in the state, by status", self.agents.clone());
        to.register(
            "agents_cordoned",
            "Cordoned agents, which receive no new sandboxes",
            self.agents_cordoned.clone(),
        );
        to.register(
            "capacity_total",
            "Total capacity of all agents, by resource",
            self.capacity_total.clone(),
        );
        to.register("capacity_allocated", "Allocated capacity, by resource", self.capacity_allocated.clone());
        to.register(
            "capacity_free",
            "Capacity available to new sandboxes, by resource",
            self.capacity_free.clone(),
        );
        to.register("requests_remembered", "Request ids retained for deduplication", self.requests.clone());
        to.register("agent_sessions", "Agents that have a session with this node", self.sessions.clone());
        to.register("decider_queue_commands", "Commands queued for the decider", self.queue.clone());
        to.register("log_fsyncs", "Fsync calls on the log", self.log_fsyncs.clone());
        to.register(
            "log_fsync_seconds",
            "Total time spent in fsync calls on the log",
            self.log_fsync_seconds.clone(),
        );
        to.register("log_groups", "Groups of appends made durable together", self.log_groups.clone());
        to.register("log_appended_entries", "Entries appended to the log", self.log_entries.clone());
        to.register("log_appended_bytes", "Bytes appended to the log", self.log_bytes.clone());
        to.register(
            "log_unfinished_seconds",
            "Time for which pending log writes have made no progress",
            self.log_unfinished.clone(),
        );
        to.register("disk_free_bytes", "Free disk space for the data directory", self.disk_free.clone());
        to.register(
            "disk_low_water_bytes",
            "Low-water mark: free space below which the disk counts as low",
            self.disk_mark.clone(),
        );
        to.register("disk_low", "1 if free disk space is low", self.disk_low.clone());
    }

    fn compute(&self, sources: &Sources<'_>) {
        self.compute_raft(sources.status, sources.serves);
        self.compute_state(sources.state);
        self.sessions.set(sources.sessions as u64);
        self.queue.set(sources.queue as u64);
        let log = sources.log;
        self.log_fsyncs.inner().store(log.fsyncs, Ordering::Relaxed);
        self.log_groups.inner().store(log.groups, Ordering::Relaxed);
        self.log_entries.inner().store(log.appended_entries, Ordering::Relaxed);
        self.log_bytes.inner().store(log.appended_bytes, Ordering::Relaxed);
        let seconds = log.fsync_nanos as f64 / 1e9;
        self.log_fsync_seconds.inner().store(seconds.to_bits(), Ordering::Relaxed);
        self.log_unfinished.set(sources.log_unfinished.as_secs_f64());
        self.disk_free.set(sources.room.free);
        self.disk_mark.set(sources.room.mark);
        self.disk_low.set(u64::from(sources.room.low));
    }

    fn compute_raft(&self, status: &NodeStatus, serves: bool) {
        let index = |id: Option<crate::raft_types::LogId>| id.map_or(0, |id| id.index());
        self.term.set(status.term);
        // By itself a leader whose followers are dead still leads, and they have one that is dead.
        self.is_leader.set(u64::from(serves && status.role == Role::Leader));
        self.has_leader.set(u64::from(serves));
        self.last_log_index.set(status.last_log_index.unwrap_or(0));
        self.applied_index.set(index(status.applied));
        self.snapshot_index.set(index(status.snapshot));
        self.purged_index.set(index(status.purged));
        self.members.set(status.members.len() as u64);
        self.oldest_revision.set(status.oldest_revision);
        self.history_missing.set(status.fetching.missing_entries);
        self.history_fetched.inner().store(status.fetching.fetched_entries, Ordering::Relaxed);
        self.history_thrown_away.inner().store(status.fetching.thrown_away, Ordering::Relaxed);
    }

    fn compute_state(&self, state: &State) {
        self.revision.set(state.revision());
        for &phase in Phase::ALL {
            set(&self.sandboxes, "phase", phase.as_str(), state.count_in(phase));
        }
        let lost = state.agents().filter(|agent| agent.status == AgentStatus::Lost).count() as u64;
        set(&self.agents, "status", "READY", state.agent_count() as u64 - lost);
        set(&self.agents, "status", "LOST", lost);
        self.agents_cordoned.set(state.agents().filter(|agent| agent.cordoned).count() as u64);
        let (capacity, disk) = (state.capacity(), state.disk_capacity());
        set_capacity(&self.capacity_total, capacity.total, disk.total);
        set_capacity(&self.capacity_allocated, capacity.allocated, disk.allocated);
        set_capacity(&self.capacity_free, capacity.free, disk.free);
        self.requests.set(state.request_count() as u64);
    }
}

fn set(family: &Numbers, name: &'static str, value: &'static str, number: u64) {
    family.get_or_create(&OneLabel { name, value }).set(number);
}

fn set_capacity(family: &Numbers, capacity: Capacity, disk_bytes: u64) {
    set(family, "resource", "slots", capacity.slots);
    set(family, "resource", "cpu_millis", capacity.cpu_millis);
    set(family, "resource", "memory_bytes", capacity.memory_bytes);
    set(family, "resource", "disk_bytes", disk_bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::testing::World;
    use crate::history::digests_of;
    use crate::raft::history::Fetching;
    use crate::raft_types::Member;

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
            "sandkeeper_capacity_allocated{resource=\"slots\"} 1",
            "sandkeeper_requests_remembered 1",
            "sandkeeper_agent_sessions 2",
            "sandkeeper_decider_queue_commands 5",
            "sandkeeper_log_fsyncs_total 3",
            "sandkeeper_log_fsync_seconds_total 1.5",
            "sandkeeper_log_unfinished_seconds 0.25",
            "sandkeeper_disk_free_bytes 70",
            "sandkeeper_disk_low_water_bytes 80",
            "sandkeeper_disk_low 1",
            "sandkeeper_sandboxes{phase=\"STOPPED\"} 0",
            "sandkeeper_volume_transfers_failing 3",
        ];
        for line in expected {
            assert!(text.lines().any(|found| found == line), "{line} is missing in:\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }
}
