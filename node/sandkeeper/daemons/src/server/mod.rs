//! `sandkeeper server`: runs a control node.

mod args;
mod backups;
mod identity;
mod joining;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Error;
use sandkeeper_cli_base::context::Globals;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_control::config::{
    self, Config, DEFAULT_API_PORT, DEFAULT_HTTP_PORT, DEFAULT_PEER_PORT, IndexAgents,
};
use sandkeeper_store::StoreUrl;
use sandkeeper_transport::shares::DEFAULT_MAX_TUNNELS;

pub use self::args::ServerArgs;
use self::identity::Checker;
use self::joining::Joining;
use crate::audit::AuditArgs;
use crate::reload::{Loaded, Reload};
use crate::settings::Origins;
use crate::{service, settings};

/// Two agent heartbeats. With less, one late heartbeat would mark an agent LOST.
const SHORTEST_LOST_AFTER: Duration = Duration::from_secs(2);
/// The lower limit of the volume intervals and of the retention.
const SHORTEST_VOLUME_SETTING: Duration = Duration::from_secs(1);
/// The keys that a reload applies, beside the log level.
const RELOADED_KEYS: &[&str] = &["user_create_rate", "user_request_rate", "user_concurrency", "user_streams"];

/// One reading of all settings.
struct Resolved {
    config: Config,
    joining: Joining,
    audit: AuditArgs,
    loaded: Loaded,
}

/// Runs a control node until it receives a signal.
pub async fn run(mut args: ServerArgs, globals: &Globals) -> Result<(), CliError> {
    args.api_servers = globals.servers.iter().map(|server| Some(server.trim().to_owned())).collect();
    let reload = Reload::listen(args.config.as_deref())?;
    let Resolved { config, joining, audit, loaded } = resolve(args.clone())?;
    let token = service::start(&loaded.service)?;
    audit.start(&loaded.service)?;
    loaded.traces()?.start("server", &config.name)?;
    let limits = config.user_limits.clone();
    let read = move || {
        resolve(args.clone()).map(|Resolved { config, loaded, .. }| (config.user_limits.get(), loaded))
    };
    let _reloads = reload.spawn(loaded, RELOADED_KEYS, read, move |new| limits.set(new));
    let Some(_renewal) = token.run_until_cancelled(joining.start(&config)).await.transpose()? else {
        return Ok(());
    };
    sandkeeper_control::server::run(config, token).await.map_err(|error| CliError::Failed(Error::new(error)))
}

/// Builds the configuration: flags and variables override the file, which overrides defaults.
fn resolve(mut args: ServerArgs) -> Result<Resolved, CliError> {
    let origins = settings::read(args.config.take().as_deref(), |file| args.fill_from(file))?;
    let joining = Joining::new(&args, &origins)?;
    let backups = backups::schedule(&args, &origins)?;
    let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let listen_api = args.listen_api.unwrap_or(local(DEFAULT_API_PORT));
    let listen_peer = args.listen_peer.unwrap_or(local(DEFAULT_PEER_PORT));
    let listen_http = args.listen_http.unwrap_or(local(DEFAULT_HTTP_PORT));
    let election = args.election_ms.map(Duration::from_millis);
    let election = election.unwrap_or(config::DEFAULT_ELECTION);
    let heartbeat = args.heartbeat_ms.map(Duration::from_millis);
    let heartbeat = heartbeat.unwrap_or(config::DEFAULT_HEARTBEAT);
    if heartbeat.is_zero() || heartbeat > election / config::HEARTBEATS_AN_ELECTION {
        let message = "heartbeat_ms must be greater than 0 and at most a quarter of election_ms";
        return Err(
            origins.error(if args.heartbeat_ms.is_some() { "heartbeat_ms" } else { "election_ms" }, message)
        );
    }
    let bootstrap_expect = args.bootstrap_expect;
    if bootstrap_expect == Some(0) {
        return Err(origins.error("bootstrap_expect", "bootstrap_expect must be at least 1"));
    }
    let non_voter = args.non_voter.unwrap_or_default();
    if non_voter && bootstrap_expect.is_some() {
        return Err(origins
            .error("non_voter", "a non-voter cannot form a cluster; replace bootstrap_expect with join"));
    }
    let lost_after = args.lost_after.unwrap_or(config::DEFAULT_LOST_AFTER);
    if lost_after < SHORTEST_LOST_AFTER {
        return Err(origins.error("lost_after", format!(
            "lost_after must be at least {SHORTEST_LOST_AFTER:?}, because agents send one heartbeat per second"
        )));
    }
    let history_retain_entries = args.history_retain_entries.unwrap_or(config::DEFAULT_RETAIN_ENTRIES);
    let volume_setting = |key, given: Option<Duration>, default| match given.unwrap_or(default) {
        value if value < SHORTEST_VOLUME_SETTING => {
            Err(origins.error(key, format!("{key} must be at least {SHORTEST_VOLUME_SETTING:?}")))
        }
        value => Ok(value),
    };
    let upload_timeout = args.upload_timeout.unwrap_or(config::DEFAULT_UPLOAD_TIMEOUT);
    if !(Duration::from_secs(1)..=Duration::from_hours(24)).contains(&upload_timeout) {
        return Err(origins.error("upload_timeout", "upload_timeout must be between 1s and 24h"));
    }
    let mut user_limits = config::UserLimits::default();
    user_limits.create_rate = args.user_create_rate.unwrap_or(user_limits.create_rate);
    user_limits.request_rate = args.user_request_rate.unwrap_or(user_limits.request_rate);
    user_limits.concurrency = args.user_concurrency.unwrap_or(user_limits.concurrency);
    user_limits.streams = args.user_streams.unwrap_or(user_limits.streams);
    let data_dir = settings::required(args.data_dir, "data_dir")?;
    let checker = Checker::new(&origins, &data_dir);
    let config = Config {
        name: checker.name(args.name)?,
        data_dir,
        tls_dir: args.tls_dir,
        advertise_api: checker.advertised("advertise_api", args.advertise_api, listen_api)?,
        advertise_peer: checker.advertised("advertise_peer", args.advertise_peer, listen_peer)?,
        listen_api,
        listen_peer,
        listen_http,
        join: checker.join(args.join.into_iter().flatten())?,
        bootstrap_expect,
        non_voter,
        certificate_ttl: joining::certificate_ttl(args.certificate_ttl, &origins)?,
        history_retain_entries,
        history_retain_bytes: args.history_retain_bytes.unwrap_or(config::DEFAULT_RETAIN_BYTES),
        catch_up_entries: args.catch_up_entries.unwrap_or(history_retain_entries),
        snapshot_log_bytes: args.snapshot_log_bytes.unwrap_or(config::DEFAULT_SNAPSHOT_LOG_BYTES),
        disk_low_water: args.disk_low_water,
        heartbeat,
        election,
        lost_after,
        upload_timeout,
        user_limits: config::Reloadable::new(user_limits),
        max_tunnels: args.max_tunnels.map_or(DEFAULT_MAX_TUNNELS, usize::from),
        activity_needs_grants: args.activity_needs_grants.unwrap_or_default(),
        index_agents: index_agents(args.index_agents.into_iter().flatten(), &origins)?,
        max_cluster_version: args.max_cluster_version.unwrap_or(config::CLUSTER_VERSION),
        placement: args.placement.unwrap_or_default().strategy(),
        orphan_grace: args.orphan_grace.unwrap_or(config::DEFAULT_ORPHAN_GRACE),
        request_retention: args.request_retention.unwrap_or(config::DEFAULT_REQUEST_RETENTION),
        server_request_retention: config::DEFAULT_SERVER_REQUEST_RETENTION,
        volume_store: args.volume_store.as_deref().map(store_url).transpose()?,
        backups,
        secrets_key_file: args.secrets_key_file,
        checkpoint_interval: volume_setting(
            "checkpoint_interval",
            args.checkpoint_interval,
            config::DEFAULT_CHECKPOINT_INTERVAL,
        )?,
        volume_retention: volume_setting(
            "volume_retention",
            args.volume_retention,
            config::DEFAULT_VOLUME_RETENTION,
        )?,
        volume_gc_interval: volume_setting(
            "volume_gc_interval",
            args.volume_gc_interval,
            config::DEFAULT_VOLUME_GC_INTERVAL,
        )?,
        volume_scrub_period: args.volume_scrub_period.unwrap_or(config::DEFAULT_VOLUME_SCRUB_PERIOD),
    };
    // A reload must reject these too, although they apply only at the start.
    args.service.traces.resolve(&origins)?;
    Ok(Resolved { config, joining, audit: args.audit, loaded: Loaded::new(args.service, origins) })
}

fn index_agents(entries: impl Iterator<Item = String>, origins: &Origins) -> Result<IndexAgents, CliError> {
    let mut agents = IndexAgents::default();
    for entry in entries {
        let invalid = |error| {
            origins.error("index_agents", format!("`{entry}` is neither `*` nor an agent's id: {error}"))
        };
        agents.add(&entry).map_err(invalid)?;
    }
    Ok(agents)
}

/// Parsed here and not by clap, whose error would repeat a URL that wrongly contains credentials.
fn store_url(text: &str) -> Result<StoreUrl, CliError> {
    text.parse().map_err(|error| CliError::Usage(format!("volume_store: {error}")))
}

/// Checks the settings without starting a node. Blocks.
pub fn check_settings(args: ServerArgs) -> Result<Config, CliError> {
    Ok(resolve(args)?.config)
}
