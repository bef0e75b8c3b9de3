//! What the machine is to be: the flags, then the record of earlier runs, then the defaults. Pure.

use anyhow::{Context as _, Result, anyhow, ensure};
use sandkeeper_store::StoreUrl;
use sandkeeper_transport::address::join_host_port;
use serde::{Deserialize, Serialize};

use super::args::{self, Joiner, SetupArgs};
use super::facts::{Facts, Files};
use super::layout::{API_PORT, HTTPS_PORT, LOCAL_STORE, RECORD, SITE_RECORD, STATE, Service};
use crate::cmd::daemon::site::Site;

/// How a cluster with a local store gets further control nodes.
pub const MOVE_STORE: &str = "Further control nodes need a store that all of them can reach. To move to one, stop the \
    sandboxes that have\nvolumes, copy the contents of /var/lib/sandkeeper/store to it, and run on the first machine:\n  \
    sandkeeper setup --volume-store URL";

/// What a machine runs.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    First,
    FirstWithoutAgent,
    Node,
    Worker,
}

impl Role {
    /// In the order in which they start.
    pub fn services(self) -> &'static [&'static Service] {
        match self {
            Self::First => &[Service::SERVER, Service::GATEWAY, Service::AGENT],
            Self::FirstWithoutAgent | Self::Node => &[Service::SERVER, Service::GATEWAY],
            Self::Worker => &[Service::AGENT],
        }
    }

    pub fn has_agent(self) -> bool {
        self.services().contains(&Service::AGENT)
    }

    pub fn is_first(self) -> bool {
        matches!(self, Self::First | Self::FirstWithoutAgent)
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::First => "the first control node, with a gateway and an agent",
            Self::FirstWithoutAgent => "the first control node, with a gateway",
            Self::Node => "a control node with a gateway",
            Self::Worker => "a worker",
        }
    }
}

/// The contents of [`RECORD`]. It has no secrets.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Choices {
    pub role: Role,
    pub name: String,
    pub host: String,
    /// The addresses from `--join`.
    pub join: Vec<String>,
    /// The API and peer addresses of the members in the settings. Empty until this control node has found its cluster.
    pub members: Vec<(String, String)>,
    pub volume_store: Option<String>,
    pub backup_store: Option<String>,
    pub domain: Option<String>,
    pub gateway_port: u16,
    /// Off in a record of release 0.3.0, whose operator may have closed the firewall on purpose.
    #[serde(default)]
    pub open_firewall: bool,
    /// The contents of [`SITE_RECORD`].
    #[serde(skip)]
    pub site: Site,
}

impl Choices {
    /// Those of earlier runs. A run that failed before the machine had a certificate does not count.
    pub fn earlier(args: &SetupArgs, facts: &Facts, files: Files) -> Result<Option<Self>> {
        let record = files(RECORD)?.map(|text| serde_json::from_str::<Self>(&text)).transpose();
        let record = record.with_context(|| format!("{RECORD} is damaged"))?;
        if !facts.has_data {
            ensure!(
                !args.join.is_empty()
                    || record.is_none_or(|old| old.role.is_first() && old.members.is_empty()),
                "this machine was set up for a cluster, but {STATE} has no data; mount it, join with --join, or delete \
                 {RECORD} to form a new cluster"
            );
            return Ok(None);
        }
        let mut earlier = record.with_context(|| {
            format!(
                "{STATE} has the data of a manual installation; keep managing it by hand, or move it away"
            )
        })?;
        if let Some(text) = files(SITE_RECORD)? {
            earlier.site =
                serde_json::from_str(&text).with_context(|| format!("{SITE_RECORD} is damaged"))?;
        }
        // The operator may have changed the stores in the settings.
        let settings = files(Service::SERVER.settings)?.filter(|_| !earlier.members.is_empty());
        let settings: toml::Table = settings.and_then(|text| text.parse().ok()).unwrap_or_default();
        let store = |key: &str| args::store(settings.get(key)?.as_str()?).ok();
        if let Some(url) = store("volume_store") {
            (earlier.volume_store, earlier.backup_store) = (Some(url), store("backup_store"));
        }
        Ok(Some(earlier))
    }

    pub fn resolve(args: &SetupArgs, facts: &Facts, earlier: Option<&Self>) -> Result<Self> {
        let role = match args.role {
            Some(Joiner::Agent) => Some(Role::Worker),
            Some(Joiner::Node) => Some(Role::Node),
            None => args.no_agent.then_some(Role::FirstWithoutAgent),
        };
        let base = match earlier {
            Some(earlier) => earlier.clone(),
            None => Self::new(role.unwrap_or(Role::First), args, facts)?,
        };
        ensure!(
            role.is_none_or(|role| role == base.role)
                && args.name.as_ref().is_none_or(|name| *name == base.name)
                && args.host.as_ref().is_none_or(|host| *host == base.host),
            "this machine is already {} at {}, {}; setup cannot change its role, name or host. To start over, \
             disable its services, move {STATE} and /etc/sandkeeper away, and reboot",
            base.name,
            base.host,
            base.role.description()
        );
        let chosen = Self {
            join: if args.join.is_empty() { base.join } else { args.join.clone() },
            volume_store: args.volume_store.clone().or(base.volume_store),
            backup_store: args.backup_store.clone().or(base.backup_store),
            domain: args.domain.clone().or(base.domain),
            gateway_port: args.gateway_port.unwrap_or(base.gateway_port),
            open_firewall: args.keep_firewall.map_or(base.open_firewall, |keep| !keep),
            ..base
        };
        ensure!(
            chosen.role != Role::Worker
                || (chosen.stores().is_empty() && args.domain.is_none() && args.gateway_port.is_none()),
            "--volume-store, --backup-store, --domain and --gateway-port are for control nodes; a worker needs none"
        );
        ensure!(
            chosen.role != Role::Node || chosen.has_shared_store(),
            "set --volume-store to the cluster's shared store.\n{MOVE_STORE}"
        );
        Ok(chosen)
    }

    fn new(role: Role, args: &SetupArgs, facts: &Facts) -> Result<Self> {
        let has_token = args.join_token.source().is_some();
        ensure!(!(has_token && role.is_first()), "a join token needs --join and --role");
        ensure!(
            has_token || role.is_first(),
            "--join needs a token in SANDKEEPER_JOIN_TOKEN or --join-token-file; `sandkeeper setup` on a control node \
             prints one"
        );
        let label = facts.host_name.split('.').next().unwrap_or_default();
        let name = args::name(args.name.as_deref().unwrap_or(label))
            .map_err(|why| anyhow!("cannot use the host name {label}: {why}; set --name"))?;
        let host = args.host.as_ref().or(facts.address.as_ref());
        Ok(Self {
            role,
            name,
            host: host
                .context("cannot find this machine's address, because it has no route; set --host")?
                .clone(),
            join: Vec::new(),
            members: Vec::new(),
            volume_store: args::store(LOCAL_STORE).ok().filter(|_| role.is_first()),
            backup_store: None,
            domain: None,
            gateway_port: HTTPS_PORT,
            open_firewall: true,
            site: Site::default(),
        })
    }

    /// The volume store, and then the store for backups.
    pub fn stores(&self) -> Vec<StoreUrl> {
        self.volume_store.iter().chain(&self.backup_store).filter_map(|url| url.parse().ok()).collect()
    }

    /// Whether the agent is told to open the firewall. --agent-config may have its own answer.
    pub fn opens_firewall(&self) -> bool {
        self.role.has_agent()
            && self.open_firewall
            && self.site.agent_flag("network_nat") != Some(false)
            && self.site.agent_flag("network_open_firewall") != Some(false)
    }

    pub fn has_shared_store(&self) -> bool {
        self.volume_store.is_some() && self.volume_store != args::store(LOCAL_STORE).ok()
    }

    /// The API addresses for this machine's clients, its own first.
    pub fn servers(&self) -> Vec<String> {
        if self.role == Role::Worker {
            return self.join.clone();
        }
        let own = join_host_port(&self.host, API_PORT);
        let others = self.members.iter().map(|(api, _)| api).filter(|api| **api != own);
        [&own].into_iter().chain(others).cloned().collect()
    }

    /// Whether the cluster could have a quorum while all of [`Self::servers`] are down. Only that is worth a restart
    /// of the gateway.
    pub fn misses_a_majority_of(&self, members: &[(String, String)]) -> bool {
        let known = self.servers();
        members.iter().filter(|(api, _)| !known.contains(api)).count() > members.len() / 2
    }

    /// The gateway's host and port in a URL.
    pub fn gateway(&self) -> String {
        let address = join_host_port(self.domain.as_ref().unwrap_or(&self.host), self.gateway_port);
        address.trim_end_matches(":443").to_owned()
    }
}
