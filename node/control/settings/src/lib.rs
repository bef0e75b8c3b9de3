//! The settings of a control node. Every default is a documented constant.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-control`.

mod index_agents;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
pub use sandkeeper_statemachine::limits::MAX_DURATION_NANOS;
pub use sandkeeper_statemachine::{CLUSTER_VERSION, Placement};
use sandkeeper_store::StoreUrl;

pub use self::index_agents::IndexAgents;

/// Clients and agents (gRPC).
pub const DEFAULT_API_PORT: u16 = 7600;
/// Peers (gRPC, Raft).
pub const DEFAULT_PEER_PORT: u16 = 7601;
/// `/metrics`, `/healthz`, `/readyz`.
pub const DEFAULT_HTTP_PORT: u16 = 7602;
/// The leader's heartbeat interval.
pub const DEFAULT_HEARTBEAT: Duration = Duration::from_millis(50);
/// A leader that is silent for this long is replaced, or sooner if its process has clearly exited. A vote and
/// its fsync may take as long, which covers a busy data center disk and saturated CPUs. Pre-vote keeps a
/// single starved node from disrupting the cluster.
pub const DEFAULT_ELECTION: Duration = Duration::from_millis(500);
/// The minimum heartbeats per [`Config::election`], so that one or two lost messages cause no election.
pub const HEARTBEATS_AN_ELECTION: u32 = 4;
/// Log entries kept behind the snapshot: the history that watches, audit and time travel read.
pub const DEFAULT_RETAIN_ENTRIES: u64 = 1_000_000;
/// The disk space limit for those entries. A million typical entries take a quarter of a GiB, but each may
/// have 64 KiB of environment.
pub const DEFAULT_RETAIN_BYTES: u64 = 4 << 30;
/// The whole history. A node that lags by less catches up from the log, so no snapshot is built or loaded.
pub const DEFAULT_CATCH_UP_ENTRIES: u64 = DEFAULT_RETAIN_ENTRIES;
/// The minimum growth of the log between two snapshots.
pub const DEFAULT_SNAPSHOT_LOG_BYTES: u64 = 16 * 1024 * 1024;
/// The lifetime of the certificates that a node issues for joins and renewals. They are renewed after two thirds of it.
pub const DEFAULT_CERTIFICATE_TTL: Duration = Duration::from_hours(30 * 24);
/// An agent that is silent for this long is lost: ten missed heartbeats.
pub const DEFAULT_LOST_AFTER: Duration = Duration::from_secs(10);
/// A sandbox that an agent has but the state does not know is removed after this time.
pub const DEFAULT_ORPHAN_GRACE: Duration = Duration::from_secs(60);
/// How long a request id is remembered after its sandbox is gone, if the caller chose it.
pub const DEFAULT_REQUEST_RETENTION: Duration = Duration::from_secs(600);
/// How long a server-generated request id is remembered. Only a retry inside the cluster can repeat one.
pub const DEFAULT_SERVER_REQUEST_RETENTION: Duration = Duration::from_secs(60);
/// How often an attached volume is checkpointed while it changes. This bounds the writes that are lost with an agent.
pub const DEFAULT_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// How long unreferenced objects stay in the volume store, and so how long the volumes of a backup can be restored.
pub const DEFAULT_VOLUME_RETENTION: Duration = Duration::from_hours(7 * 24);
/// How often the leader collects garbage in the volume store. Each run lists all of the cluster's objects.
pub const DEFAULT_VOLUME_GC_INTERVAL: Duration = Duration::from_hours(1);
/// The time in which the leader reads all data in the volume store once, to find corrupt objects.
pub const DEFAULT_VOLUME_SCRUB_PERIOD: Duration = Duration::from_hours(30 * 24);
/// How long a client may take to send one request message. The largest needs a link of 20 kB/s.
pub const DEFAULT_UPLOAD_TIMEOUT: Duration = Duration::from_mins(1);
/// The time between scheduled backups. This bounds the changes that are lost with all control nodes.
pub const DEFAULT_BACKUP_INTERVAL: Duration = Duration::from_hours(1);
/// How many scheduled backups are kept: one day's, at the default interval.
pub const DEFAULT_BACKUP_KEEP: usize = 24;

/// Where and how often the leader stores backups.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSchedule {
    /// The store. It may be the volume store.
    pub store: StoreUrl,
    /// See [`DEFAULT_BACKUP_INTERVAL`].
    pub interval: Duration,
    /// See [`DEFAULT_BACKUP_KEEP`].
    pub keep: usize,
}

impl BackupSchedule {
    /// The default schedule for a store.
    pub fn new(store: StoreUrl) -> Self {
        Self { store, interval: DEFAULT_BACKUP_INTERVAL, keep: DEFAULT_BACKUP_KEEP }
    }
}

/// What each user, viewer and namespace behind a gateway may ask of one node. 0 is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserLimits {
    /// Sandboxes created per second.
    pub create_rate: u32,
    /// Other calls per second. Calls that free capacity have a second allowance of this size.
    pub request_rate: u32,
    /// Calls in progress, counted separately for creates, calls that free capacity, and the rest.
    pub concurrency: u32,
    /// Open watches, log streams, execs and create streams together.
    pub streams: u32,
}

impl Default for UserLimits {
    /// A small share of what a node with two CPUs serves, and fewer streams than a namespace's share of the tunnels.
    fn default() -> Self {
        Self { create_rate: 500, request_rate: 1_000, concurrency: 512, streams: 3_200 }
    }
}

/// A setting that can change while the node runs. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct Reloadable<T>(Arc<RwLock<T>>);

impl<T: Copy> Reloadable<T> {
    /// A setting that starts with `value`.
    pub fn new(value: T) -> Self {
        Self(Arc::new(RwLock::new(value)))
    }

    /// The current value.
    pub fn get(&self) -> T {
        *self.0.read()
    }

    /// Replaces the value for all clones.
    pub fn set(&self, value: T) {
        *self.0.write() = value;
    }
}

/// The configuration of a control node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Unique in the cluster. Every response includes it.
    pub name: String,
    /// Holds the log, snapshots and identity. It is created if missing.
    pub data_dir: PathBuf,
    /// Where clients and agents are served.
    pub listen_api: SocketAddr,
    /// Where peers are served.
    pub listen_peer: SocketAddr,
    /// Where `/metrics`, `/healthz` and `/readyz` are served.
    pub listen_http: SocketAddr,
    /// `host:port` under which clients and agents reach this node.
    pub advertise_api: String,
    /// `host:port` under which peers reach this node.
    pub advertise_peer: String,
    /// Peer addresses at which to form or join a cluster, and to look for members that have moved.
    pub join: Vec<String>,
    /// Start a new cluster as soon as this many nodes (this one included) see each other. None: join one that exists.
    pub bootstrap_expect: Option<usize>,
    /// Join as a learner, and stay one.
    pub non_voter: bool,
    /// See [`DEFAULT_RETAIN_ENTRIES`].
    pub history_retain_entries: u64,
    /// See [`DEFAULT_RETAIN_BYTES`].
    pub history_retain_bytes: u64,
    /// The most retained entries that serve lagging nodes. A node that lacks more gets a snapshot, and
    /// fetches the history.
    pub catch_up_entries: u64,
    /// See [`DEFAULT_SNAPSHOT_LOG_BYTES`].
    pub snapshot_log_bytes: u64,
    /// New work is rejected below this much free disk space. `None`: see `sandkeeper_control::disk::LOW_WATER`.
    pub disk_low_water: Option<u64>,
    /// See [`DEFAULT_HEARTBEAT`].
    pub heartbeat: Duration,
    /// See [`DEFAULT_ELECTION`].
    pub election: Duration,
    /// The highest cluster version that this node advertises, which holds back the cluster's version.
    pub max_cluster_version: u32,
    /// The placement strategy while this node leads.
    pub placement: Placement,
    /// See [`DEFAULT_CERTIFICATE_TTL`].
    pub certificate_ttl: Duration,
    /// See [`DEFAULT_LOST_AFTER`].
    pub lost_after: Duration,
    /// See [`DEFAULT_ORPHAN_GRACE`].
    pub orphan_grace: Duration,
    /// See [`DEFAULT_REQUEST_RETENTION`].
    pub request_retention: Duration,
    /// See [`DEFAULT_SERVER_REQUEST_RETENTION`].
    pub server_request_retention: Duration,
    /// The volume store that this node records in the state when it leads. `None` keeps the recorded one.
    pub volume_store: Option<StoreUrl>,
    /// See [`DEFAULT_CHECKPOINT_INTERVAL`].
    pub checkpoint_interval: Duration,
    /// See [`DEFAULT_VOLUME_RETENTION`].
    pub volume_retention: Duration,
    /// See [`DEFAULT_VOLUME_GC_INTERVAL`].
    pub volume_gc_interval: Duration,
    /// See [`DEFAULT_VOLUME_SCRUB_PERIOD`]. Zero: the leader reads only manifests.
    pub volume_scrub_period: Duration,
    /// The backups that this node takes when it leads. `None` takes none.
    pub backups: Option<BackupSchedule>,
    /// The directory with this node's certificates. A new node that has one is secured.
    pub tls_dir: Option<PathBuf>,
    /// The keys for secrets. `None` selects `secrets.key` in the TLS directory, whenever that file exists.
    pub secrets_key_file: Option<PathBuf>,
    /// See [`DEFAULT_UPLOAD_TIMEOUT`].
    pub upload_timeout: Duration,
    /// The limits of each principal.
    pub user_limits: Reloadable<UserLimits>,
    /// The most commands, forwarded connections and log streams at once. Each namespace gets a share.
    pub max_tunnels: usize,
    /// Reading a sandbox's activity or log needs the grants that running a command in it needs.
    pub activity_needs_grants: bool,
    /// The agents that are trusted to index images that they have not built.
    pub index_agents: IndexAgents,
}

impl Config {
    /// A node with default settings that listens on the three ports after `api_port` on loopback.
    pub fn local(name: impl Into<String>, data_dir: impl Into<PathBuf>, api_port: u16) -> Self {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            name: name.into(),
            data_dir: data_dir.into(),
            listen_api: address(api_port),
            listen_peer: address(api_port + 1),
            listen_http: address(api_port + 2),
            advertise_api: address(api_port).to_string(),
            advertise_peer: address(api_port + 1).to_string(),
            join: Vec::new(),
            bootstrap_expect: None,
            non_voter: false,
            history_retain_entries: DEFAULT_RETAIN_ENTRIES,
            history_retain_bytes: DEFAULT_RETAIN_BYTES,
            catch_up_entries: DEFAULT_CATCH_UP_ENTRIES,
            snapshot_log_bytes: DEFAULT_SNAPSHOT_LOG_BYTES,
            disk_low_water: None,
            heartbeat: DEFAULT_HEARTBEAT,
            election: DEFAULT_ELECTION,
            max_cluster_version: CLUSTER_VERSION,
            placement: Placement::default(),
            certificate_ttl: DEFAULT_CERTIFICATE_TTL,
            lost_after: DEFAULT_LOST_AFTER,
            orphan_grace: DEFAULT_ORPHAN_GRACE,
            request_retention: DEFAULT_REQUEST_RETENTION,
            server_request_retention: DEFAULT_SERVER_REQUEST_RETENTION,
            volume_store: None,
            checkpoint_interval: DEFAULT_CHECKPOINT_INTERVAL,
            volume_retention: DEFAULT_VOLUME_RETENTION,
            volume_gc_interval: DEFAULT_VOLUME_GC_INTERVAL,
            volume_scrub_period: DEFAULT_VOLUME_SCRUB_PERIOD,
            backups: None,
            tls_dir: None,
            secrets_key_file: None,
            upload_timeout: DEFAULT_UPLOAD_TIMEOUT,
            user_limits: Reloadable::default(),
            max_tunnels: sandkeeper_transport::shares::DEFAULT_MAX_TUNNELS,
            activity_needs_grants: false,
            index_agents: IndexAgents::default(),
        }
    }
}
