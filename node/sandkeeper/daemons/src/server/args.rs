//! The flags, environment variables and file keys of `sandkeeper server`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use sandkeeper_cli_base::parse::{self, Entry};
use sandkeeper_control::config;

use crate::audit::AuditArgs;
use crate::join_token::JoinTokenArgs;
use crate::service::ServiceArgs;
use crate::settings::SettingsFile;

/// Run a control node
///
/// Settings are taken from flags, then `SANDKEEPER_*` variables, then the settings file, then defaults. The file is
/// TOML. Its keys are the long flag names with `_` in place of `-`; --log-format has no key. `retain_entries`
/// and `retain_bytes` go in the table `[history]`.
///
/// SIGHUP reads the file again. It applies `log_level` and the `user_*` limits, and logs the changes that need a restart.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper server --name node-1 --data-dir /var/lib/sandkeeper --bootstrap-expect 3 \\\n      \
    --listen-api 0.0.0.0:7600 --listen-peer 0.0.0.0:7601 \\\n      \
    --join node-1:7601,node-2:7601,node-3:7601\n  \
    sandkeeper server --name node-4 --data-dir /var/lib/sandkeeper --non-voter \\\n      \
    --listen-api 0.0.0.0:7600 --listen-peer 0.0.0.0:7601 --join node-1:7601\n  \
    sandkeeper server --config /etc/sandkeeper/server.toml --log-format json\n\n\
    A new node needs --bootstrap-expect or --join. With --bootstrap-expect, it waits until that many nodes can reach \
    each other, and they form a cluster. With only --join, it joins the listed nodes' cluster automatically. With \
    neither, it exits with an error. A node that already has data rejoins its cluster without either flag.")]
pub struct ServerArgs {
    /// Settings file, or - for standard input
    #[arg(long, env = "SANDKEEPER_CONFIG", value_name = "FILE", hide_env_values = true)]
    pub(super) config: Option<PathBuf>,
    /// Node name, unique in the cluster [default: the host name]
    #[arg(long, env = "SANDKEEPER_NAME", hide_env_values = true)]
    pub(super) name: Option<String>,
    /// Directory for the log, the snapshots and the node's identity
    #[arg(long, env = "SANDKEEPER_DATA_DIR", value_name = "DIR", value_parser = parse::path(), hide_env_values = true)]
    pub(super) data_dir: Option<PathBuf>,
    /// Directory with this node's ca.crt, tls.crt and tls.key. A new node that has one is secured; an existing open node
    /// also accepts plain text until `cluster secure`
    #[arg(long, env = "SANDKEEPER_TLS_DIR", value_name = "DIR", value_parser = parse::path(), hide_env_values = true)]
    pub(super) tls_dir: Option<PathBuf>,
    /// Address to listen on for clients and agents [default: 127.0.0.1:7600]
    #[arg(long, env = "SANDKEEPER_LISTEN_API", value_name = "IP:PORT", value_parser = parse::listen_address, hide_env_values = true)]
    pub(super) listen_api: Option<SocketAddr>,
    /// Address to listen on for other control nodes [default: 127.0.0.1:7601]
    #[arg(long, env = "SANDKEEPER_LISTEN_PEER", value_name = "IP:PORT", value_parser = parse::listen_address, hide_env_values = true)]
    pub(super) listen_peer: Option<SocketAddr>,
    /// Address to listen on for /metrics, /healthz and /readyz [default: 127.0.0.1:7602]
    #[arg(long, env = "SANDKEEPER_LISTEN_HTTP", value_name = "IP:PORT", value_parser = parse::listen_address, hide_env_values = true)]
    pub(super) listen_http: Option<SocketAddr>,
    /// Address to advertise to clients and agents [default: --listen-api, with the host name in place of 0.0.0.0]
    #[arg(long, env = "SANDKEEPER_ADVERTISE_API", value_name = "HOST:PORT", hide_env_values = true)]
    pub(super) advertise_api: Option<String>,
    /// Address to advertise to other control nodes [default: --listen-peer, with the host name in place of 0.0.0.0]
    #[arg(long, env = "SANDKEEPER_ADVERTISE_PEER", value_name = "HOST:PORT", hide_env_values = true)]
    pub(super) advertise_peer: Option<String>,
    /// Peer addresses of the control nodes to form a cluster with, to join, or to find after a move, comma-separated
    #[arg(
        long,
        env = "SANDKEEPER_JOIN",
        value_name = "HOST:PORT",
        value_parser = parse::entry(parse::any),
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub(super) join: Vec<Entry<String>>,
    /// Form a new cluster once this many nodes can reach each other
    #[arg(long, env = "SANDKEEPER_BOOTSTRAP_EXPECT", value_name = "N", hide_env_values = true)]
    pub(super) bootstrap_expect: Option<usize>,
    /// Join without a vote. The node serves reads, watches and commands, and slows down no commit. To promote it, restart
    /// it without this flag
    #[arg(
        long,
        env = "SANDKEEPER_NON_VOTER",
        value_name = "BOOL",
        value_parser = clap::builder::BoolishValueParser::new(),
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_env_values = true
    )]
    pub(super) non_voter: Option<bool>,
    #[command(flatten)]
    pub(super) join_token: JoinTokenArgs,
    /// The global option `--servers`: where this node gets its certificate.
    #[arg(skip)]
    pub(super) api_servers: Vec<Entry<String>>,
    /// Lifetime of the certificates that this node issues for joins and renewals [default: 30d]
    #[arg(long, env = "SANDKEEPER_CERTIFICATE_TTL", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) certificate_ttl: Option<Duration>,
    /// Number of log entries before the snapshot to retain as history [default: 1000000]
    #[arg(long, env = "SANDKEEPER_HISTORY_RETAIN_ENTRIES", value_name = "N", hide_env_values = true)]
    pub(super) history_retain_entries: Option<u64>,
    /// Disk space limit for the retained history, accurate to about 20 MiB [default: 4GiB]
    #[arg(long, env = "SANDKEEPER_HISTORY_RETAIN_BYTES", value_name = "BYTES", value_parser = parse::bytes, hide_env_values = true)]
    pub(super) history_retain_bytes: Option<u64>,
    /// Number of retained entries that lagging nodes can catch up from; a node that is further behind gets a snapshot
    /// [default: all]
    #[arg(long, env = "SANDKEEPER_CATCH_UP_ENTRIES", value_name = "N", hide_env_values = true)]
    pub(super) catch_up_entries: Option<u64>,
    /// Minimum growth of the log between two snapshots [default: 16MiB]
    #[arg(long, env = "SANDKEEPER_SNAPSHOT_LOG_BYTES", value_name = "BYTES", value_parser = parse::bytes, hide_env_values = true)]
    pub(super) snapshot_log_bytes: Option<u64>,
    /// Refuse new work while the data disk has less free space than this; 0 disables the check [default: 512MiB, at
    /// most a tenth of the disk]
    #[arg(long, env = "SANDKEEPER_DISK_LOW_WATER", value_name = "BYTES", value_parser = parse::bytes, hide_env_values = true)]
    pub(super) disk_low_water: Option<u64>,
    /// Mark an agent LOST after this long without a heartbeat [default: 10s]
    #[arg(long, env = "SANDKEEPER_LOST_AFTER", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) lost_after: Option<Duration>,
    /// Hold back the cluster version by advertising at most this version [default: the newest that this node supports]
    #[arg(long, env = "SANDKEEPER_MAX_CLUSTER_VERSION", value_name = "VERSION", value_parser = clap::value_parser!(u32).range(1..), hide_env_values = true)]
    pub(super) max_cluster_version: Option<u32>,
    /// Placement strategy. Set the same value on every node, because the current leader's applies [default: spread]
    #[arg(long, env = "SANDKEEPER_PLACEMENT", value_enum, hide_env_values = true)]
    pub(super) placement: Option<Placement>,
    /// Terminate orphans (sandboxes that an agent runs but the cluster state lacks) after this time [default: 1m]
    #[arg(long, env = "SANDKEEPER_ORPHAN_GRACE", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) orphan_grace: Option<Duration>,
    /// How long to remember a request ID after its sandbox is removed [default: 10m]
    #[arg(long, env = "SANDKEEPER_REQUEST_RETENTION", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) request_retention: Option<Duration>,
    /// Object store for volume checkpoints, such as s3://BUCKET/PREFIX or file:///DIR. Set the same value on every
    /// node. Credentials are read from the environment [default: the store that the cluster has recorded, if any]
    #[arg(long, env = "SANDKEEPER_VOLUME_STORE", value_name = "URL", hide_env_values = true)]
    pub(super) volume_store: Option<String>,
    /// Interval between checkpoints of an attached volume that has changed [default: 1m]
    #[arg(long, env = "SANDKEEPER_CHECKPOINT_INTERVAL", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) checkpoint_interval: Option<Duration>,
    /// How long unreferenced checkpoints stay in the volume store. The volumes of an older backup may not be restorable
    /// [default: 7d]
    #[arg(long, env = "SANDKEEPER_VOLUME_RETENTION", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) volume_retention: Option<Duration>,
    /// Interval between garbage collections in the volume store [default: 1h]
    #[arg(long, env = "SANDKEEPER_VOLUME_GC_INTERVAL", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) volume_gc_interval: Option<Duration>,
    /// Time in which the leader reads all data in the volume store once, to find corruption. With 0s it only checks that
    /// the objects exist [default: 30d]
    #[arg(long, env = "SANDKEEPER_VOLUME_SCRUB_PERIOD", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) volume_scrub_period: Option<Duration>,
    /// Object store for scheduled backups, such as s3://BUCKET/PREFIX or file:///DIR, while this node leads. Backups
    /// contain the environment variables of all sandboxes [default: that of `cluster backup-schedule`]
    #[arg(long, env = "SANDKEEPER_BACKUP_STORE", value_name = "URL", hide_env_values = true)]
    pub(super) backup_store: Option<String>,
    /// Interval between scheduled backups [default: 1h]
    #[arg(long, env = "SANDKEEPER_BACKUP_INTERVAL", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) backup_interval: Option<Duration>,
    /// Number of scheduled backups to keep [default: 24]
    #[arg(long, env = "SANDKEEPER_BACKUP_KEEP", value_name = "N", hide_env_values = true)]
    pub(super) backup_keep: Option<usize>,
    /// File with the keys that encrypt secrets, one per line. Every node needs the same keys [default: secrets.key in
    /// --tls-dir, if it exists]
    #[arg(long, env = "SANDKEEPER_SECRETS_KEY_FILE", value_name = "FILE", value_parser = parse::path(), hide_env_values = true)]
    pub(super) secrets_key_file: Option<PathBuf>,
    /// Time that a client may take to send one request message [default: 1m]
    #[arg(long, env = "SANDKEEPER_UPLOAD_TIMEOUT", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    pub(super) upload_timeout: Option<Duration>,
    /// Sandboxes that each user may create per second through this node; 0 is unlimited [default: 500]
    #[arg(long, env = "SANDKEEPER_USER_CREATE_RATE", value_name = "N", hide_env_values = true)]
    pub(super) user_create_rate: Option<u32>,
    /// Other calls that each user or viewer may make per second on this node; 0 is unlimited [default: 1000]
    #[arg(long, env = "SANDKEEPER_USER_REQUEST_RATE", value_name = "N", hide_env_values = true)]
    pub(super) user_request_rate: Option<u32>,
    /// Calls that each user or viewer may have in progress on this node; 0 is unlimited [default: 512]
    #[arg(long, env = "SANDKEEPER_USER_CONCURRENCY", value_name = "N", hide_env_values = true)]
    pub(super) user_concurrency: Option<u32>,
    /// Watches, log streams, execs and create streams that each user or viewer may have open on this node; 0 is
    /// unlimited [default: 3200]
    #[arg(long, env = "SANDKEEPER_USER_STREAMS", value_name = "N", hide_env_values = true)]
    pub(super) user_streams: Option<u32>,
    /// Commands, forwarded connections and log streams that this node carries at once; each namespace gets a share
    /// [default: 8192]
    #[arg(long, env = "SANDKEEPER_MAX_TUNNELS", value_name = "N", hide_env_values = true)]
    pub(super) max_tunnels: Option<std::num::NonZeroUsize>,
    /// Reading a sandbox's activity or log needs the grants that `exec` in it needs; set it on every control node
    /// [default: false]
    #[arg(
        long,
        env = "SANDKEEPER_ACTIVITY_NEEDS_GRANTS",
        value_name = "BOOL",
        value_parser = clap::builder::BoolishValueParser::new(),
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_env_values = true
    )]
    pub(super) activity_needs_grants: Option<bool>,
    /// Agents that are trusted to index images, so that sandboxes start before the download, comma-separated; `*` is all
    /// [default: only an image's builder]
    #[arg(
        long,
        env = "SANDKEEPER_INDEX_AGENTS",
        value_name = "AGENT",
        value_parser = parse::entry(parse::any),
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub(super) index_agents: Vec<Entry<String>>,
    /// Interval between leader heartbeats, in milliseconds [default: 50]
    #[arg(long, env = "SANDKEEPER_HEARTBEAT_MS", value_name = "MS", hide_env_values = true)]
    pub(super) heartbeat_ms: Option<u64>,
    /// Election timeout in milliseconds: a leader that is silent for this long is replaced [default: 500]
    #[arg(long, env = "SANDKEEPER_ELECTION_MS", value_name = "MS", hide_env_values = true)]
    pub(super) election_ms: Option<u64>,
    #[command(flatten)]
    pub(super) audit: AuditArgs,
    #[command(flatten)]
    pub(super) service: ServiceArgs,
}

/// Which of the agents that fit gets a sandbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Placement {
    /// Choose the least loaded agent
    #[default]
    Spread,
    /// Choose the most loaded agent that has capacity
    Binpack,
}

impl Placement {
    pub(super) fn strategy(self) -> config::Placement {
        match self {
            Self::Spread => config::Placement::Spread,
            Self::Binpack => config::Placement::Binpack,
        }
    }
}

impl ServerArgs {
    /// Takes the unset settings from the settings file.
    pub(super) fn fill_from(&mut self, file: &mut SettingsFile) {
        file.text(&mut self.name, "name");
        file.path(&mut self.data_dir, "data_dir");
        file.path(&mut self.tls_dir, "tls_dir");
        file.value(&mut self.listen_api, "listen_api", parse::listen_address);
        file.value(&mut self.listen_peer, "listen_peer", parse::listen_address);
        file.value(&mut self.listen_http, "listen_http", parse::listen_address);
        file.text(&mut self.advertise_api, "advertise_api");
        file.text(&mut self.advertise_peer, "advertise_peer");
        file.list(&mut self.join, "join", parse::any);
        file.value(&mut self.bootstrap_expect, "bootstrap_expect", parse::number);
        file.boolean(&mut self.non_voter, "non_voter");
        self.join_token.fill_from(file);
        self.audit.fill_from(file);
        self.service.fill_from(file);
        file.list(&mut self.api_servers, "servers", parse::any);
        file.value(&mut self.certificate_ttl, "certificate_ttl", parse::duration);
        file.value(&mut self.history_retain_entries, "history.retain_entries", parse::number);
        file.value(&mut self.history_retain_bytes, "history.retain_bytes", parse::bytes);
        file.value(&mut self.catch_up_entries, "catch_up_entries", parse::number);
        file.value(&mut self.snapshot_log_bytes, "snapshot_log_bytes", parse::bytes);
        file.value(&mut self.disk_low_water, "disk_low_water", parse::bytes);
        file.value(&mut self.lost_after, "lost_after", parse::duration);
        file.value(&mut self.max_cluster_version, "max_cluster_version", parse::number);
        file.value(&mut self.placement, "placement", parse::choice);
        file.value(&mut self.orphan_grace, "orphan_grace", parse::duration);
        file.value(&mut self.request_retention, "request_retention", parse::duration);
        file.text(&mut self.volume_store, "volume_store");
        file.value(&mut self.checkpoint_interval, "checkpoint_interval", parse::duration);
        file.value(&mut self.volume_retention, "volume_retention", parse::duration);
        file.value(&mut self.volume_gc_interval, "volume_gc_interval", parse::duration);
        file.value(&mut self.volume_scrub_period, "volume_scrub_period", parse::duration);
        file.text(&mut self.backup_store, "backup_store");
        file.value(&mut self.backup_interval, "backup_interval", parse::duration);
        file.value(&mut self.backup_keep, "backup_keep", parse::number);
        file.path(&mut self.secrets_key_file, "secrets_key_file");
        file.value(&mut self.upload_timeout, "upload_timeout", parse::duration);
        file.value(&mut self.user_create_rate, "user_create_rate", parse::number);
        file.value(&mut self.user_request_rate, "user_request_rate", parse::number);
        file.value(&mut self.user_concurrency, "user_concurrency", parse::number);
        file.value(&mut self.user_streams, "user_streams", parse::number);
        file.value(&mut self.max_tunnels, "max_tunnels", parse::number);
        file.boolean(&mut self.activity_needs_grants, "activity_needs_grants");
        file.list(&mut self.index_agents, "index_agents", parse::any);
        file.value(&mut self.heartbeat_ms, "heartbeat_ms", parse::number);
        file.value(&mut self.election_ms, "election_ms", parse::number);
    }
}
