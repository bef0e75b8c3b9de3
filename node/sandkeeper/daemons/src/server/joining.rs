//! How a control node gets and renews its certificate through other nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Error;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_control::config::{Config, DEFAULT_CERTIFICATE_TTL};
use sandkeeper_enrolment::{Enrolment, Renewal, TokenSource};
use tokio::task::JoinSet;

use super::args::ServerArgs;
use crate::settings::Origins;

/// A shorter lifetime leaves no time to renew, because certificates count in whole seconds.
const SHORTEST_TTL: Duration = Duration::from_secs(5);
const LONGEST_TTL: Duration = Duration::from_hours(10 * 365 * 24);

/// The checked value of `certificate_ttl`.
pub(super) fn certificate_ttl(given: Option<Duration>, origins: &Origins) -> Result<Duration, CliError> {
    Some(given.unwrap_or(DEFAULT_CERTIFICATE_TTL))
        .filter(|ttl| (SHORTEST_TTL..=LONGEST_TTL).contains(ttl))
        .ok_or_else(|| {
            origins.error("certificate_ttl", "certificate_ttl must be between 5 seconds and 10 years")
        })
}

/// A node's join token, and the API addresses that it asks.
#[derive(Debug)]
pub(super) struct Joining {
    token: Option<TokenSource>,
    servers: Vec<String>,
}

impl Joining {
    pub(super) fn new(args: &ServerArgs, origins: &Origins) -> Result<Self, CliError> {
        let servers = args.api_servers.iter().flatten().filter(|server| !server.is_empty());
        let joining = Self { token: args.join_token.source(), servers: servers.cloned().collect() };
        if joining.token.is_none() {
            return Ok(joining);
        }
        if args.tls_dir.is_none() {
            return Err(
                origins.error("tls_dir", "a join token needs a directory for the certificate and the keys")
            );
        }
        if joining.servers.is_empty() {
            return Err(
                origins.error("servers", "a join token needs the API address of a running control node")
            );
        }
        for server in &joining.servers {
            let problem =
                |error| format!("invalid control node address `{server}`: {error}; expected HOST:PORT");
            origins.dialable("servers", server).map_err(|error| origins.error("servers", problem(error)))?;
        }
        Ok(joining)
    }

    /// Joins if the node has a token and no certificate. Returns the task that keeps the certificate current.
    pub(super) async fn start(self, config: &Config) -> Result<JoinSet<()>, CliError> {
        let Self { token, servers } = self;
        let mut task = JoinSet::new();
        let Some(dir) = config.tls_dir.clone().filter(|_| !servers.is_empty()) else { return Ok(task) };
        let has_token = token.is_some();
        let enrolment = Enrolment::node(dir, config.name.clone(), hosts(config), token);
        match enrolment.credentials(&servers).await {
            Ok(credentials) => {
                task.spawn(Renewal::new(enrolment, credentials).run(move || servers.clone()));
            }
            Err(error) if has_token => return Err(Error::new(error).into()),
            // The node reports this error when it loads the directory.
            Err(_) => {}
        }
        Ok(task)
    }
}

/// The hosts of the advertised addresses, and the loopback hosts.
fn hosts(config: &Config) -> Vec<String> {
    let advertised = [&config.advertise_api, &config.advertise_peer].into_iter();
    let advertised =
        advertised.filter_map(|address| Some(address.rsplit_once(':')?.0.trim_matches(['[', ']'])));
    let all: BTreeSet<_> = advertised.chain(["localhost", "127.0.0.1", "::1"]).collect();
    all.into_iter().map(str::to_owned).collect()
}
