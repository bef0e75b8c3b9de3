//! Metrics that are computed at each scrape from the state, Raft and the disk.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use sandkeeper_control_consensus::raft::node::{MemberHealth, NodeStatus, Role};
use sandkeeper_control_log::storage::log::LogStats;
use sandkeeper_control_log::storage::space::DiskUsage;
use sandkeeper_statemachine::{Phase, State, Timestamp};

use crate::labels::{MemberLabel, Number, Numbers, set};

/// The metrics that are computed at each scrape.
#[derive(Default)]
pub(crate) struct Scraped {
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
    voters: Number,
    is_voter: Number,
    member_up: Family<MemberLabel, Number>,
    member_lag: Family<MemberLabel, Number>,
    sandboxes: Numbers,
    tokens_expiring: Number,
    requests: Number,
    request_bytes: Number,
    request_usage: Gauge<f64, AtomicU64>,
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

/// The inputs of a scrape.
pub struct Sources<'a> {
    /// Raft.
    pub status: &'a NodeStatus,
    /// Whether the node reaches a leader that a majority follows.
    pub serves: bool,
    /// The state.
    pub state: &'a State,
    /// Agents that have a session with this node.
    pub sessions: usize,
    /// Those of them that are busy.
    pub busy_agents: usize,
    /// Their volume transfers whose last attempt failed.
    pub failing_transfers: usize,
    /// The time of the scrape.
    pub now: Timestamp,
    /// Commands that wait for the decider.
    pub queue: usize,
    /// The log.
    pub log: LogStats,
    /// How long pending log writes have made no progress.
    pub log_unfinished: Duration,
    /// The disk.
    pub room: DiskUsage,
}

impl Scraped {
    pub(crate) fn register(&self, to: &mut Registry) {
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
        to.register("raft_voters", "Members that have a vote", self.voters.clone());
        to.register("raft_is_voter", "1 if this node has a vote", self.is_voter.clone());
        to.register("raft_member_up", "1 if the member responds to this node", self.member_up.clone());
        to.register(
            "raft_member_lag_entries",
            "Committed log entries that the member has not applied",
            self.member_lag.clone(),
        );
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
        to.register(
            "tokens_expiring",
            "Long-lived tokens that expire within 7 days",
            self.tokens_expiring.clone(),
        );
        to.register("requests_remembered", "Request ids retained for deduplication", self.requests.clone());
        to.register("request_table_bytes", "Memory of the retained request ids", self.request_bytes.clone());
        to.register(
            "request_table_usage_ratio",
            "Used part of the request table's limit",
            self.request_usage.clone(),
        );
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

    pub(crate) fn compute(&self, sources: &Sources<'_>) {
        self.compute_raft(sources.status, sources.serves);
        self.compute_members(sources.status);
        self.compute_state(sources.state);
        self.tokens_expiring.set(sources.state.expiring_tokens(sources.now).count() as u64);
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
        let index = |id: Option<sandkeeper_control_log::raft_types::LogId>| id.map_or(0, |id| id.index());
        self.term.set(status.term);
        let voters = || status.members.iter().filter(|member| member.voter);
        self.voters.set(voters().count() as u64);
        self.is_voter.set(voters().any(|member| member.node_id == status.node_id).into());
        // Raft's own view is not enough: a leader keeps its role without a majority, and followers remember a dead one.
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

    fn compute_members(&self, status: &NodeStatus) {
        // Removed members must disappear.
        self.member_up.clear();
        self.member_lag.clear();
        for member in &status.members {
            let label = MemberLabel(member.member.name.clone());
            if let Some(health) = member.health {
                self.member_up.get_or_create(&label).set(u64::from(!matches!(health, MemberHealth::Down(_))));
            }
            if let Some(lag) = member.lag {
                self.member_lag.get_or_create(&label).set(lag);
            }
        }
    }

    fn compute_state(&self, state: &State) {
        self.revision.set(state.revision());
        // Suspended sandboxes are RUNNING or STOPPED in the state, but count as a phase of their own.
        for &phase in Phase::ALL {
            let suspended = match phase {
                Phase::Running => state.count_suspended(),
                Phase::Stopped => state.count_saved(),
                _ => 0,
            };
            set(&self.sandboxes, "phase", phase.as_str(), state.count_in(phase) - suspended);
        }
        set(&self.sandboxes, "phase", "SUSPENDED", state.count_suspended() + state.count_saved());
        self.requests.set(state.request_count() as u64);
        self.request_bytes.set(state.request_bytes() as u64);
        let (used, limit) = state.request_table_usage();
        self.request_usage.set(used as f64 / limit as f64);
    }
}
