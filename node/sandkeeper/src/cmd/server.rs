//! `sandkeeper server`: a control node.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Error;
use clap::{Args, ValueEnum};
use sandkeeper_control::config::{self, Config, DEFAULT_API_PORT, DEFAULT_HTTP_PORT, DEFAULT_PEER_PORT};
use sandkeeper_store::StoreUrl;
use serde::Deserialize;

use super::service::{self, ServiceArgs};
use super::settings;
use crate::error::CliError;
use crate::parse;

/// Two agent heartbeats. With less, one late heartbeat would mark an agent LOST.
const SHORTEST_LOST_AFTER: Duration = Duration::from_secs(2);
/// The lower limit of the volume intervals and of the retention.
const SHORTEST_VOLUME_SETTING: Duration = Duration::from_secs(1);

/// Run a control node
///
/// Settings are taken from flags, then `SANDKEEPER_*` variables, then the settings file, then defaults. The file is
/// TOML. Its keys are the long flag names with `_` in place of `-`; the logging flags have no keys. `retain_entries`
/// and `retain_bytes` go in the table `[history]`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper server --name node-1 --data-dir /var/lib/sandkeeper --bootstrap-expect 3 \\\n      \
    --listen-api 0.0.0.0:7600 --listen-peer 0.0.0.0:7601 \\\n      \
    --join node-1:7601,node-2:7601,node-3:7601\n  \
    sandkeeper server --config /etc/sandkeeper/server.toml --log-format json\n\n\
    A new node needs --bootstrap-expect or --join. With --bootstrap-expect, it waits until that many nodes can reach \
    each other, and they form a cluster. With only --join, it joins the listed nodes' cluster automatically. With \
    neither, it exits with an error. A node that already has data rejoins its cluster without either flag.")]
pub struct ServerArgs {
    /// Settings file
    #[arg(long, env = "SANDKEEPER_CONFIG", value_name = "FILE", hide_env_values = true)]
    config: Option<PathBuf>,
    /// Node name, unique in the cluster [default: the host name]
    #[arg(long, env = "SANDKEEPER_NAME", hide_env_values = true)]
    name: Option<String>,
    /// Directory for the log, the snapshots and the node's identity
    #[arg(long, env = "SANDKEEPER_DATA_DIR", value_name = "DIR", hide_env_values = true)]
    data_dir: Option<PathBuf>,
    /// Address to listen on for clients and agents [default: 127.0.0.1:7600]
    #[arg(long, env = "SANDKEEPER_LISTEN_API", value_name = "IP:PORT", hide_env_values = true)]
    listen_api: Option<SocketAddr>,
    /// Address to listen on for other control nodes [default: 127.0.0.1:7601]
    #[arg(long, env = "SANDKEEPER_LISTEN_PEER", value_name = "IP:PORT", hide_env_values = true)]
    listen_peer: Option<SocketAddr>,
    /// Address to listen on for /metrics, /healthz and /readyz [default: 127.0.0.1:7602]
    #[arg(long, env = "SANDKEEPER_LISTEN_HTTP", value_name = "IP:PORT", hide_env_values = true)]
    listen_http: Option<SocketAddr>,
    /// Address to advertise to clients and agents [default: --listen-api, with the host name in place of 0.0.0.0]
    #[arg(long, env = "SANDKEEPER_ADVERTISE_API", value_name = "HOST:PORT", hide_env_values = true)]
    advertise_api: Option<String>,
    /// Address to advertise to other control nodes [default: --listen-peer, with the host name in place of 0.0.0.0]
    #[arg(long, env = "SANDKEEPER_ADVERTISE_PEER", value_name = "HOST:PORT", hide_env_values = true)]
    advertise_peer: Option<String>,
    /// Peer addresses of the control nodes to form a cluster with or to join, comma-separated
    #[arg(
        long,
        env = "SANDKEEPER_JOIN",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        hide_env_values = true
    )]
    join: Option<Vec<String>>,
    /// Form a new cluster once this many nodes can reach each other
    #[arg(long, env = "SANDKEEPER_BOOTSTRAP_EXPECT", value_name = "N", hide_env_values = true)]
    bootstrap_expect: Option<usize>,
    /// Number of log entries before the snapshot to retain as history [default: 1000000]
    #[arg(long, env = "SANDKEEPER_HISTORY_RETAIN_ENTRIES", value_name = "N", hide_env_values = true)]
    history_retain_entries: Option<u64>,
    /// Disk space limit for the retained history, accurate to about 20 MiB [default: 4GiB]
    #[arg(long, env = "SANDKEEPER_HISTORY_RETAIN_BYTES", value_name = "BYTES", value_parser = parse::bytes, hide_env_values = true)]
    history_retain_bytes: Option<u64>,
    /// Number of retained entries that lagging nodes can catch up from; a node that is further behind gets a snapshot
    /// [default: all]
    #[arg(long, env = "SANDKEEPER_CATCH_UP_ENTRIES", value_name = "N", hide_env_values = true)]
    catch_up_entries: Option<u64>,
    /// Take a snapshot after this much log has been written [default: 64MiB]
    #[arg(long, env = "SANDKEEPER_SNAPSHOT_LOG_BYTES", value_name = "BYTES", value_parser = parse::bytes, hide_env_values = true)]
    snapshot_log_bytes: Option<u64>,
    /// Refuse new work while the data disk has less free space than this; 0 disables the check [default: 512MiB, at
    /// most a tenth of the disk]
    #[arg(long, env = "SANDKEEPER_DISK_LOW_WATER", value_name = "BYTES", value_parser = parse::bytes, hide_env_values = true)]
    disk_low_water: Option<u64>,
    /// Mark an agent LOST after this long without a heartbeat [default: 10s]
    #[arg(long, env = "SANDKEEPER_LOST_AFTER", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    lost_after: Option<Duration>,
    /// Hold back the cluster version by advertising at most this version [default: the newest that this node supports]
    #[arg(long, env = "SANDKEEPER_MAX_CLUSTER_VERSION", value_name = "VERSION", value_parser = clap::value_parser!(u32).range(1..), hide_env_values = true)]
    max_cluster_version: Option<u32>,
    /// Placement strategy. Set the same value on every node, because the current leader's applies [default: spread]
    #[arg(long, env = "SANDKEEPER_PLACEMENT", value_enum, hide_env_values = true)]
    placement: Option<Placement>,
    /// Terminate orphans (sandboxes that an agent runs but the cluster state lacks) after this time [default: 1m]
    #[arg(long, env = "SANDKEEPER_ORPHAN_GRACE", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    orphan_grace: Option<Duration>,
    /// How long to remember a request ID after its sandbox is removed [default: 10m]
    #[arg(long, env = "SANDKEEPER_REQUEST_RETENTION", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    request_retention: Option<Duration>,
    /// Object store for volume checkpoints, such as s3://BUCKET/PREFIX or file:///DIR. Set the same value on every
    /// node. Credentials are read from the environment [default: the store that the cluster has recorded, if any]
    #[arg(long, env = "SANDKEEPER_VOLUME_STORE", value_name = "URL", hide_env_values = true)]
    volume_store: Option<String>,
    /// Interval between checkpoints of an attached volume that has changed [default: 1m]
    #[arg(long, env = "SANDKEEPER_CHECKPOINT_INTERVAL", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    checkpoint_interval: Option<Duration>,
    /// How long unreferenced checkpoints stay in the volume store. The volumes of an older backup may not be restorable
    /// [default: 7d]
    #[arg(long, env = "SANDKEEPER_VOLUME_RETENTION", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    volume_retention: Option<Duration>,
    /// Interval between garbage collections in the volume store [default: 1h]
    #[arg(long, env = "SANDKEEPER_VOLUME_GC_INTERVAL", value_name = "DURATION", value_parser = parse::duration, hide_env_values = true)]
    volume_gc_interval: Option<Duration>,
    /// Interval between leader heartbeats, in milliseconds [default: 50]
    #[arg(long, env = "SANDKEEPER_HEARTBEAT_MS", value_name = "MS", hide_env_values = true)]
    heartbeat_ms: Option<u64>,
    /// Election timeout in milliseconds: a leader that is silent for this long is replaced [default: 500]
    #[arg(long, env = "SANDKEEPER_ELECTION_MS", value_name = "MS", hide_env_values = true)]
    election_ms: Option<u64>,
    #[command(flatten)]
    service: ServiceArgs,
}

/// Which of the agents that fit gets a sandbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Placement {
    /// Choose the least loaded agent
    #[default]
    Spread,
    /// Choose the most loaded agent that has capacity
    Binpack,
}

impl Placement {
    fn strategy(self) -> config::Placement {
        match self {
            Self::Spread => config::Placement::Spread,
            Self::Binpack => config::Placement::Binpack,
        }
    }
}

/// The settings file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ServerFile {
    name: Option<String>,
    data_dir: Option<PathBuf>,
    listen_api: Option<SocketAddr>,
    listen_peer: Option<SocketAddr>,
    listen_http: Option<SocketAddr>,
    advertise_api: Option<String>,
    advertise_peer: Option<String>,
    join: Option<Vec<String>>,
    bootstrap_expect: Option<usize>,
    history: HistoryFile,
    catch_up_entries: Option<u64>,
    #[serde(deserialize_with = "settings::bytes")]
    snapshot_log_bytes: Option<u64>,
    #[serde(deserialize_with = "settings::bytes")]
    disk_low_water: Option<u64>,
    #[serde(deserialize_with = "settings::duration")]
    lost_after: Option<Duration>,
    max_cluster_version: Option<u32>,
    placement: Option<Placement>,
    #[serde(deserialize_with = "settings::duration")]
    orphan_grace: Option<Duration>,
    #[serde(deserialize_with = "settings::duration")]
    request_retention: Option<Duration>,
    volume_store: Option<String>,
    #[serde(deserialize_with = "settings::duration")]
    checkpoint_interval: Option<Duration>,
    #[serde(deserialize_with = "settings::duration")]
    volume_retention: Option<Duration>,
    #[serde(deserialize_with = "settings::duration")]
    volume_gc_interval: Option<Duration>,
    heartbeat_ms: Option<u64>,
    election_ms: Option<u64>,
}

/// Its table `[history]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct HistoryFile {
    retain_entries: Option<u64>,
    #[serde(deserialize_with = "settings::bytes")]
    retain_bytes: Option<u64>,
}

/// Runs a control node until a signal comes.
pub async fn run(args: ServerArgs) -> Result<(), CliError> {
    let service_args = args.service.clone();
    let config = resolve(args)?;
    let token = service::start(&service_args)?;
    sandkeeper_control::server::run(config, token).await.map_err(|error| CliError::Failed(Error::new(error)))
}

/// Builds the configuration: flags and variables override the file, which overrides defaults.
fn resolve(args: ServerArgs) -> Result<Config, CliError> {
    let file: ServerFile = settings::read(args.config.as_deref())?;
    let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let listen_api = args.listen_api.or(file.listen_api).unwrap_or(local(DEFAULT_API_PORT));
    let listen_peer = args.listen_peer.or(file.listen_peer).unwrap_or(local(DEFAULT_PEER_PORT));
    let listen_http = args.listen_http.or(file.listen_http).unwrap_or(local(DEFAULT_HTTP_PORT));
    let name = match args.name.or(file.name) {
        Some(name) => name,
        None => host_name()?,
    };
    let data_dir = args.data_dir.or(settings::beside(args.config.as_deref(), file.data_dir));
    let election = args.election_ms.or(file.election_ms).map(Duration::from_millis);
    let election = election.unwrap_or(config::DEFAULT_ELECTION);
    let heartbeat = args.heartbeat_ms.or(file.heartbeat_ms).map(Duration::from_millis);
    let heartbeat = heartbeat.unwrap_or(config::DEFAULT_HEARTBEAT);
    if heartbeat.is_zero() || heartbeat > election / config::HEARTBEATS_AN_ELECTION {
        let message = "heartbeat_ms must be greater than 0 and at most a quarter of election_ms";
        return Err(CliError::Usage(message.to_owned()));
    }
    let bootstrap_expect = args.bootstrap_expect.or(file.bootstrap_expect);
    if bootstrap_expect == Some(0) {
        return Err(CliError::Usage("bootstrap_expect must be at least 1".to_owned()));
    }
    let lost_after = args.lost_after.or(file.lost_after).unwrap_or(config::DEFAULT_LOST_AFTER);
    if lost_after < SHORTEST_LOST_AFTER {
        return Err(CliError::Usage(format!(
            "lost_after must be at least {SHORTEST_LOST_AFTER:?}, because agents send one heartbeat per second"
        )));
    }
    let history_retain_entries =
        args.history_retain_entries.or(file.history.retain_entries).unwrap_or(config::DEFAULT_RETAIN_ENTRIES);
    Ok(Config {
        name,
        data_dir: settings::required(data_dir, "data_dir")?,
        advertise_api: advertised(args.advertise_api.or(file.advertise_api), listen_api)?,
        advertise_peer: advertised(args.advertise_peer.or(file.advertise_peer), listen_peer)?,
        listen_api,
        listen_peer,
        listen_http,
        join: args.join.or(file.join).unwrap_or_default(),
        bootstrap_expect,
        history_retain_entries,
        history_retain_bytes: args
            .history_retain_bytes
            .or(file.history.retain_bytes)
            .unwrap_or(config::DEFAULT_RETAIN_BYTES),
        catch_up_entries: args.catch_up_entries.or(file.catch_up_entries).unwrap_or(history_retain_entries),
        snapshot_log_bytes: args
            .snapshot_log_bytes
            .or(file.snapshot_log_bytes)
            .unwrap_or(config::DEFAULT_SNAPSHOT_LOG_BYTES),
        disk_low_water: args.disk_low_water.or(file.disk_low_water),
        heartbeat,
        election,
        lost_after,
        max_cluster_version: args
            .max_cluster_version
            .or(file.max_cluster_version)
            .unwrap_or(config::CLUSTER_VERSION),
        placement: args.placement.or(file.placement).unwrap_or_default().strategy(),
        orphan_grace: args.orphan_grace.or(file.orphan_grace).unwrap_or(config::DEFAULT_ORPHAN_GRACE),
        request_retention: args
            .request_retention
            .or(file.request_retention)
            .unwrap_or(config::DEFAULT_REQUEST_RETENTION),
        server_request_retention: config::DEFAULT_SERVER_REQUEST_RETENTION,
        volume_store: args.volume_store.or(file.volume_store).as_deref().map(store_url).transpose()?,
        checkpoint_interval: volume_setting(
            "checkpoint_interval",
            args.checkpoint_interval.or(file.checkpoint_interval),
            config::DEFAULT_CHECKPOINT_INTERVAL,
        )?,
        volume_retention: volume_setting(
            "volume_retention",
            args.volume_retention.or(file.volume_retention),
            config::DEFAULT_VOLUME_RETENTION,
        )?,
        volume_gc_interval: volume_setting(
            "volume_gc_interval",
            args.volume_gc_interval.or(file.volume_gc_interval),
            config::DEFAULT_VOLUME_GC_INTERVAL,
        )?,
    })
}

/// Parsed here and not by clap, whose error would repeat a URL that wrongly contains credentials.
fn store_url(text: &str) -> Result<StoreUrl, CliError> {
    text.parse().map_err(|error| CliError::Usage(format!("volume_store: {error}")))
}

fn volume_setting(key: &str, given: Option<Duration>, default: Duration) -> Result<Duration, CliError> {
    let value = given.unwrap_or(default);
    if value < SHORTEST_VOLUME_SETTING {
        return Err(CliError::Usage(format!("{key} must be at least {SHORTEST_VOLUME_SETTING:?}")));
    }
    Ok(value)
}

/// The address to advertise: the configured one, or else one derived from the listen address.
fn advertised(said: Option<String>, listen: SocketAddr) -> Result<String, CliError> {
    match said {
        Some(address) => {
            let parts = address.rsplit_once(':');
            let is_address = |(host, port): (&str, &str)| {
                !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port > 0)
            };
            if parts.is_some_and(is_address) {
                return Ok(address);
            }
            let what = format!(
                "cannot advertise `{address}`: expected HOST:PORT, at which others can reach this node"
            );
            Err(CliError::Usage(what))
        }
        None if IpAddr::is_unspecified(&listen.ip()) => Ok(format!("{}:{}", host_name()?, listen.port())),
        None => Ok(listen.to_string()),
    }
}

pub(super) fn host_name() -> Result<String, CliError> {
    let name = nix::unistd::gethostname().map_err(Error::from)?;
    name.into_string().map_err(|name| {
        CliError::Usage(format!("the host name `{}` is not valid UTF-8; set --name", name.display()))
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn resolved(line: &[&str]) -> Result<Config, CliError> {
        let cli = Cli::try_parse_from([&["sandkeeper", "server"], line].concat()).unwrap();
        let Command::Server(args) = cli.command else { panic!("not a server") };
        resolve(args)
    }

    fn file(text: &str) -> (tempfile::TempDir, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server.toml");
        std::fs::write(&path, text).unwrap();
        let path = path.to_str().unwrap().to_owned();
        (dir, path)
    }

    fn message(error: &CliError) -> String {
        match error {
            CliError::Failed(error) => format!("{error:#}"),
            CliError::Usage(message) => message.clone(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_flag_is_before_the_file_and_the_file_before_the_default() {
        let (dir, path) = file(
            "name = 'from-file'\ndata_dir = 'data'\nlost_after = '3s'\nelection_ms = 900\n\
             join = ['a:1', 'b:2']\nsnapshot_log_bytes = '1MiB'\ncatch_up_entries = 9\n\
             disk_low_water = '2GiB'\n[history]\nretain_entries = 7\nretain_bytes = '3GiB'\n",
        );
        let config = resolved(&["--config", &path, "--name", "from-flag"]).unwrap();
        assert_eq!(config.name, "from-flag");
        assert_eq!(config.data_dir, dir.path().join("data"), "relative to the file");
        assert_eq!(config.lost_after, Duration::from_secs(3));
        assert_eq!(config.election, Duration::from_millis(900));
        assert_eq!(config.join, ["a:1", "b:2"]);
        assert_eq!((config.snapshot_log_bytes, config.history_retain_entries), (1 << 20, 7));
        assert_eq!(config.history_retain_bytes, 3 << 30);
        assert_eq!(config.catch_up_entries, 9);
        assert_eq!(config.disk_low_water, Some(2 << 30));
        let config = resolved(&["--config", &path, "--disk-low-water", "0"]).unwrap();
        assert_eq!(config.disk_low_water, Some(0));
        assert_eq!(config.orphan_grace, config::DEFAULT_ORPHAN_GRACE);
    }

    #[test]
    fn mistakes_in_the_file_name_the_file_the_key_and_what_was_expected() {
        let (_dir, path) = file("nam = 'x'\n");
        let error = message(&resolved(&["--config", &path]).unwrap_err());
        assert!(
            error.contains("server.toml:1: key `nam`: unknown key, expected one of `name`, `data_dir`"),
            "{error}"
        );
        let (_dir, path) = file("[history]\nretain = 1\n");
        let error = message(&resolved(&["--config", &path]).unwrap_err());
        assert!(
            error
                .contains("server.toml:2: key `history.retain`: unknown key, expected `retain_entries` or `retain_bytes`"),
            "{error}"
        );
        assert!(
            message(&resolved(&["--data-dir", "d", "--lost-after", "1s"]).unwrap_err())
                .contains("at least 2s")
        );
        let (_dir, path) = file("lost_after = 'soon'\n");
        let error = message(&resolved(&["--config", &path]).unwrap_err());
        assert!(error.contains("key `lost_after`: `soon` is not a duration"), "{error}");
        let (_dir, path) = file("bootstrap_expect = 'three'\n");
        let error = message(&resolved(&["--config", &path]).unwrap_err());
        assert!(error.contains("key `bootstrap_expect`") && error.contains("three"), "{error}");
        let error = message(&resolved(&["--config", "/nowhere/server.toml"]).unwrap_err());
        assert!(
            error.contains("cannot read the settings file /nowhere/server.toml: No such file"),
            "{error}"
        );
        let (_dir, path) = file("name = 'a'\r\njoin = ['a:1', 7]\r\n");
        let error = message(&resolved(&["--config", &path]).unwrap_err());
        assert!(
            error.contains("server.toml:2: key `join[1]`") && error.contains("expected a string"),
            "{error}"
        );
        let (_dir, path) = file("name = 'a'\nlost_after = 3s\n");
        let error = message(&resolved(&["--config", &path]).unwrap_err());
        assert!(
            error.contains("server.toml") && error.contains("line 2") && error.contains("lost_after"),
            "{error}"
        );
    }

    #[test]
    fn volume_settings_are_read_and_checked() {
        let (_dir, path) = file(
            "data_dir = 'd'\nvolume_store = 's3://bucket/prefix'\ncheckpoint_interval = '5s'\n\
             volume_retention = '2d'\n",
        );
        let config = resolved(&["--config", &path, "--checkpoint-interval", "1s"]).unwrap();
        assert_eq!(config.volume_store, Some("s3://bucket/prefix".parse().unwrap()));
        assert_eq!(config.checkpoint_interval, Duration::from_secs(1));
        assert_eq!(config.volume_retention, Duration::from_hours(48));
        assert_eq!(config.volume_gc_interval, config::DEFAULT_VOLUME_GC_INTERVAL);
        for flag in ["--checkpoint-interval", "--volume-retention", "--volume-gc-interval"] {
            let error = message(&resolved(&["--data-dir", "d", flag, "10ms"]).unwrap_err());
            assert!(error.ends_with("must be at least 1s"), "{error}");
        }
        let error = resolved(&["--data-dir", "d", "--volume-store", "s3://key:hunter2@bucket"]).unwrap_err();
        let error = message(&error);
        assert!(error.starts_with("volume_store: ") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn a_file_saved_on_windows_is_accepted() {
        let (_dir, path) =
            file("\u{feff}name = 'a'\r\ndata_dir = '/d'\r\n\r\n[history]\r\nretain_bytes = 1_024\r\n");
        let config = resolved(&["--config", &path]).unwrap();
        assert_eq!((config.name.as_str(), config.history_retain_bytes), ("a", 1024));
    }

    #[test]
    fn what_has_no_default_is_asked_for_and_nonsense_is_refused() {
        let error = message(&resolved(&[]).unwrap_err());
        assert!(error.contains("--data-dir") && error.contains("SANDKEEPER_DATA_DIR"), "{error}");
        assert!(
            resolved(&["--data-dir", "d", "--heartbeat-ms", "200"]).is_err(),
            "not below the election time"
        );
        assert!(resolved(&["--data-dir", "d", "--bootstrap-expect", "0"]).is_err());
    }

    #[test]
    fn what_is_advertised_can_be_dialled() {
        let config = resolved(&["--data-dir", "d", "--listen-api", "10.0.0.1:7"]).unwrap();
        assert_eq!(config.advertise_api, "10.0.0.1:7");
        let config = resolved(&["--data-dir", "d", "--listen-peer", "0.0.0.0:9"]).unwrap();
        assert_eq!(config.advertise_peer, format!("{}:9", host_name().unwrap()));
        let config = resolved(&["--data-dir", "d", "--advertise-peer", "node-1:9"]).unwrap();
        assert_eq!(config.advertise_peer, "node-1:9");
    }
}
