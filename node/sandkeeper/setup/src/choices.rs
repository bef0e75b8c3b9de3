//! What the machine is to be: the flags, then the record of earlier runs, then the defaults. Pure.

use anyhow::{Context as _, Result, anyhow, ensure};
use sandkeeper_store::StoreUrl;
use sandkeeper_transport::address::join_host_port;
use serde::{Deserialize, Serialize};

use crate::args::{self, Joiner, SetupArgs};
use crate::facts::{Facts, Files};
use crate::layout::{
    API_PORT, HTTPS_PORT, LOCAL_BACKUPS, LOCAL_STORE, NODE_DATA, RECORD, SITE_RECORD, STATE, Service,
};
use crate::member::Member;
use crate::site::Site;

/// How a cluster with a local store gets further control nodes.
pub const MOVE_STORE: &str = "Further control nodes need a store that all of them can reach. To move to one, stop the \
    sandboxes that have\nvolumes, copy the contents of /var/lib/sandkeeper/store to it, and run on the first machine:\n  \
    sandkeeper setup --volume-store URL";

const NEEDS_TOKEN: &str = "--join needs a token in SANDKEEPER_JOIN_TOKEN or --join-token-file; `sandkeeper setup` on a \
    control node prints one";

/// What a machine runs.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    First,
    FirstWithoutAgent,
    Node,
    Worker,
    NodeWithAgent,
}

impl Role {
    /// In the order in which they start.
    pub fn services(self) -> &'static [&'static Service] {
        match self {
            Self::First | Self::NodeWithAgent => &[Service::SERVER, Service::GATEWAY, Service::AGENT],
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

    pub fn is_joined_node(self) -> bool {
        matches!(self, Self::Node | Self::NodeWithAgent)
    }

    /// The role that also has what `joiner` needs.
    fn with(self, joiner: Joiner) -> Self {
        match (self, joiner) {
            (Self::FirstWithoutAgent, Joiner::Agent) => Self::First,
            (Self::Node, Joiner::Agent) | (Self::Worker, Joiner::Node) => Self::NodeWithAgent,
            _ => self,
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::First => "the first control node, with a gateway and an agent",
            Self::FirstWithoutAgent => "the first control node, with a gateway",
            Self::Node => "a control node with a gateway",
            Self::NodeWithAgent => "a control node with a gateway and an agent",
            Self::Worker => "a worker",
        }
    }
}

/// Where [`Choices::backup_store`] is set.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupSetting {
    /// In the node's own settings, as in release 0.3.0.
    #[default]
    Node,
    /// Nowhere yet.
    Pending,
    Cluster,
}

/// A restore that this machine has begun, and not finished.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Restore {
    /// The flags that select it. Only the same ones continue it.
    pub flags: String,
    /// The URL or path of its backup.
    pub backup: String,
    /// Whether the data directory is complete.
    pub is_written: bool,
}

/// The contents of [`RECORD`]. It has no secrets.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Choices {
    pub role: Role,
    pub name: String,
    pub host: String,
    /// The addresses from `--join`.
    pub join: Vec<String>,
    /// The members that the settings name. Empty until this control node has found its cluster.
    pub members: Vec<Member>,
    pub volume_store: Option<String>,
    pub backup_store: Option<String>,
    pub domain: Option<String>,
    pub gateway_port: u16,
    /// Off in a record of release 0.3.0, whose operator may have closed the firewall on purpose.
    #[serde(default)]
    pub open_firewall: bool,
    #[serde(default)]
    pub backup_setting: BackupSetting,
    #[serde(default)]
    pub hardened: bool,
    /// The machine is joining without `--harden`, and has yet to ask whether its cluster is hardened.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inherits_hardening: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exposes_metrics: bool,
    #[serde(default)]
    pub ephemeral: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub non_voter: bool,
    pub pool: Option<String>,
    pub restore: Option<Restore>,
    /// The ID of the cluster whose recovery has begun here, until that is finished.
    pub recovering: Option<String>,
    /// The machine is out of its cluster, and `--leave` only has to set its files aside.
    #[serde(default)]
    pub has_left: bool,
    /// The contents of [`SITE_RECORD`].
    #[serde(skip)]
    pub site: Site,
}

impl Choices {
    /// The choices of earlier runs. A run that failed before the machine had a certificate does not count.
    pub fn earlier(args: &SetupArgs, facts: &Facts, files: Files) -> Result<Option<Self>> {
        let record = files(RECORD)?.map(|text| serde_json::from_str::<Self>(&text)).transpose();
        let record = record.with_context(|| format!("{RECORD} is damaged"))?;
        let is_restore = args.disaster.restore.is_some();
        let is_unfinished = |old: &Self| old.restore.as_ref().is_some_and(|restore| !restore.is_written);
        ensure!(
            is_restore || !record.as_ref().is_some_and(is_unfinished),
            "a restore was interrupted on this machine; repeat `sandkeeper setup --restore`"
        );
        if record.as_ref().is_some_and(|old| old.has_left) {
            ensure!(
                args.removal.leave,
                "this machine is leaving its cluster; repeat `sandkeeper setup --leave`"
            );
            return Ok(record);
        }
        if !facts.has_data {
            ensure!(
                is_restore
                    || !args.join.is_empty()
                    || record.is_none_or(|old| old.role.is_first() && old.members.is_empty()),
                "this machine was set up for a cluster, but {STATE} has no data; mount it, join with --join, use \
                 --restore, or delete {RECORD} to form a new cluster"
            );
            return Ok(None);
        }
        if record.is_none() && facts.restored.is_some() {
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
            earlier.volume_store = Some(url);
            let own = store("backup_store");
            if own.is_some() || earlier.backup_setting == BackupSetting::Node {
                earlier.backup_store = own;
                earlier.backup_setting = BackupSetting::Node;
            }
        }
        Ok(Some(earlier))
    }

    /// Applies the flags to the earlier choices, or to the defaults. A flag that is left out changes nothing.
    pub fn resolve(args: &SetupArgs, facts: &Facts, earlier: Option<&Self>) -> Result<Self> {
        let mut chosen = match earlier {
            Some(earlier) => earlier.clone().changed(args)?,
            None => Self::new(args, facts)?,
        };
        if !args.join.is_empty() {
            chosen.join.clone_from(&args.join);
        }
        chosen.volume_store = args.volume_store.clone().or(chosen.volume_store);
        chosen.backup_store = args.backup_store.clone().or(chosen.backup_store);
        chosen.domain = args.domain.clone().or(chosen.domain);
        chosen.gateway_port = args.gateway_port.unwrap_or(chosen.gateway_port);
        chosen.open_firewall = args.keep_firewall.map_or(chosen.open_firewall, |keep| !keep);
        chosen.hardened = args.harden.unwrap_or(chosen.hardened);
        chosen.inherits_hardening &= args.harden.is_none();
        chosen.exposes_metrics = args.expose_metrics.unwrap_or(chosen.exposes_metrics);
        chosen.pool = args.pool.clone().or(chosen.pool);
        chosen.ephemeral |= args.ephemeral;
        chosen.non_voter = args.non_voter.unwrap_or(chosen.non_voter);
        let has_vote = earlier.is_some_and(|earlier| earlier.role != Role::Worker && !earlier.non_voter);
        ensure!(
            !(chosen.non_voter && has_vote),
            "this control node has a vote; to give it up, run `sandkeeper setup --leave`, and join again with --non-voter"
        );
        ensure!(
            !chosen.non_voter || chosen.role.is_joined_node(),
            "--non-voter needs --join and --role node"
        );
        // The node becomes the only voter of a new cluster.
        chosen.non_voter &= !args.disaster.recover && args.disaster.restore.is_none();
        let is_worker = chosen.role == Role::Worker;
        ensure!(
            !is_worker
                || (chosen.stores().is_empty() && args.domain.is_none() && args.gateway_port.is_none()),
            "--volume-store, --backup-store, --domain and --gateway-port are for control nodes; a worker needs none"
        );
        ensure!(
            !is_worker || (args.disaster.restore.is_none() && !args.disaster.recover),
            "--restore and --recover are for control nodes, and this machine is a worker"
        );
        ensure!(
            earlier.is_some() || !args.disaster.recover,
            "--recover needs a control node that setup has set up"
        );
        ensure!(!(is_worker && args.new_signing_key), "--new-signing-key is for control nodes");
        ensure!(is_worker || !chosen.ephemeral, "only a worker can be ephemeral, and not a control node");
        ensure!(chosen.role.has_agent() || args.pool.is_none(), "--pool needs a machine with an agent");
        ensure!(
            !chosen.role.is_joined_node() || chosen.has_shared_store(),
            "set --volume-store to the cluster's shared store.\n{MOVE_STORE}"
        );
        Ok(chosen)
    }

    fn new(args: &SetupArgs, facts: &Facts) -> Result<Self> {
        let role = match args.role.first() {
            Some(Joiner::Agent) => Role::Worker,
            Some(Joiner::Node) => Role::Node,
            None if args.no_agent => Role::FirstWithoutAgent,
            None => Role::First,
        };
        let role = args.role.iter().copied().fold(role, Role::with);
        let has_token = args.join_token.source().is_some();
        ensure!(
            args.join.is_empty() == args.role.is_empty(),
            "a new machine joins with both --join and --role"
        );
        ensure!(!(has_token && role.is_first()), "a join token needs --join and --role");
        ensure!(has_token || role.is_first(), NEEDS_TOKEN);
        let mut name = machine_name(args, facts)?;
        let mut volume_store = args::store(LOCAL_STORE).ok().filter(|_| role.is_first());
        if let Some(restored) = &facts.restored {
            ensure!(
                role.is_first() && args.name.as_ref().is_none_or(|name| *name == restored.name),
                "{NODE_DATA} has a restored cluster for the node {}; run setup without --join and --name",
                restored.name
            );
            name = args::name(&restored.name)
                .map_err(|why| anyhow!("cannot use the restored node's name: {why}"))?;
            volume_store = restored.volume_store.clone().or(volume_store);
        }
        let host = args.host.as_ref().or(facts.address.as_ref());
        Ok(Self {
            role,
            name,
            host: host
                .context("cannot find this machine's address, because it has no route; set --host")?
                .clone(),
            join: Vec::new(),
            members: Vec::new(),
            volume_store,
            backup_store: args::store(LOCAL_BACKUPS).ok().filter(|_| role != Role::Worker),
            domain: None,
            gateway_port: HTTPS_PORT,
            open_firewall: true,
            backup_setting: BackupSetting::Pending,
            hardened: facts.restored.as_ref().is_some_and(|restored| restored.is_hardened),
            // Only the cluster knows whether it is hardened, and it cannot be asked before the join.
            inherits_hardening: !role.is_first(),
            exposes_metrics: false,
            ephemeral: false,
            non_voter: false,
            pool: None,
            restore: None,
            recovering: None,
            has_left: false,
            site: Site::default(),
        })
    }

    /// Adds roles to a machine that is set up, and follows its new address.
    fn changed(mut self, args: &SetupArgs) -> Result<Self> {
        let keeps_name = self.ephemeral || args.name.as_ref().is_none_or(|name| *name == self.name);
        ensure!(
            keeps_name && !(args.no_agent && self.role.has_agent()),
            "this machine is already {} at {}, {}; to rename it or take a role away, run `sandkeeper setup --leave`, \
             and join again",
            self.name,
            self.host,
            self.role.description()
        );
        let role = args.role.iter().copied().fold(self.role, Role::with);
        if self.role == Role::Worker && role != Role::Worker {
            ensure!(args.join_token.source().is_some(), NEEDS_TOKEN);
            self.backup_setting = BackupSetting::Pending;
        }
        self.role = role;
        if let Some(host) = args.host.as_ref().filter(|host| **host != self.host) {
            let old = Member::at_host(&self.host);
            self.host.clone_from(host);
            if !self.members.is_empty() {
                // Other nodes may have moved too.
                let others = args.join.iter().filter_map(|api| api.rsplit_once(':'));
                let moved = others.map(|(host, _)| host.trim_matches(['[', ']'])).chain([host.as_str()]);
                self.members.retain(|member| *member != old);
                for member in moved.map(Member::at_host) {
                    self.members.retain(|known| *known != member);
                    self.members.push(member);
                }
            }
        }
        Ok(self)
    }

    /// The volume store, and then the store for backups.
    pub fn stores(&self) -> Vec<StoreUrl> {
        self.volume_store.iter().chain(&self.backup_store).filter_map(|url| url.parse().ok()).collect()
    }

    /// Whether the agent opens the firewall. --agent-config can turn that off.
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
        let others = self.members.iter().map(|member| &member.api).filter(|api| **api != own);
        [&own].into_iter().chain(others).cloned().collect()
    }

    /// Whether the cluster could have a quorum while all of [`Self::servers`] are down. Only that is worth a restart
    /// of the gateway.
    pub fn misses_a_majority_of(&self, members: &[Member]) -> bool {
        let known = self.servers();
        members.iter().filter(|member| !known.contains(&member.api)).count() > members.len() / 2
    }

    /// The gateway's host and port in a URL.
    pub fn gateway(&self) -> String {
        let address = join_host_port(self.domain.as_ref().unwrap_or(&self.host), self.gateway_port);
        address.trim_end_matches(":443").to_owned()
    }
}

fn machine_name(args: &SetupArgs, facts: &Facts) -> Result<String> {
    let label = facts.host_name.split('.').next().unwrap_or_default();
    let name = args::name(args.name.as_deref().unwrap_or(label));
    if args.ephemeral {
        let mut prefix = name.unwrap_or_else(|_| "worker".to_owned());
        prefix.truncate(args::MAX_NAME - facts.unique.len() - 1);
        return Ok(format!("{prefix}-{}", facts.unique));
    }
    name.map_err(|why| anyhow!("cannot use the host name {label}: {why}; set --name"))
}
