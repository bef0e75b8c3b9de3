//! The flags of `sandkeeper setup`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, ValueEnum};
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_daemons::gateway;
use sandkeeper_daemons::join_token::JoinTokenArgs;
use sandkeeper_store::StoreUrl;
use sandkeeper_transport::address::Host;
use uuid::Uuid;

use crate::site::SiteArgs;

/// The names of a machine's tokens add a prefix, and must be DNS labels too.
pub const MAX_NAME: usize = 55;
/// The control node's unit cannot see these directories.
pub const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// The flags of a whole setup, except those that a variable may set.
const CHANGES: [&str; 22] = [
    "join",
    "role",
    "non_voter",
    "no_agent",
    "name",
    "host",
    "volume_store",
    "backup_store",
    "domain",
    "gateway_port",
    "keep_firewall",
    "no_proxy",
    "trust_ca",
    "agent_config",
    "dry_run",
    "harden",
    "expose_metrics",
    "new_signing_key",
    "ephemeral",
    "pool",
    "restore",
    "recover",
];

/// Set up this machine as a secured cluster under systemd, add it to one, or repair it
///
/// Without --join, this starts a control node, an agent and a gateway, and prints the commands that add further
/// machines. It needs root.
///
/// If Docker, ufw or firewalld drops forwarded packets, the agent adds rules for those of sandboxes. At the end, setup
/// tests the machine with a real container.
///
/// You can repeat it, and need not repeat its flags. It renews certificates, and follows a new --host or a further
/// --role. It never revokes an API key, and never overwrites data, or settings and units that you have edited.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper setup --dry-run\n  \
    sandkeeper setup --volume-store 's3://sandkeeper/production?region=eu-west-1'\n  \
    sandkeeper setup --proxy http://proxy.example.com:3128 --trust-ca company.crt\n  \
    sandkeeper setup --join 10.0.0.1:7600 --role node,agent --join-token-file token\n  \
    sandkeeper setup --remove worker-2 --fenced\n  \
    sandkeeper setup --restore s3://sandkeeper/backups --keys ./pki --dry-run")]
#[command(group = ArgGroup::new("drops_agents").args(["remove", "restore"]))]
pub struct SetupArgs {
    /// Join the cluster of these control nodes, or find it again there: API addresses, comma-separated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse::address)]
    pub(crate) join: Vec<String>,
    /// What this machine joins as, comma-separated. A later run can add a role, but not take one away
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) role: Vec<Joiner>,
    #[command(flatten)]
    pub(crate) join_token: JoinTokenArgs,
    /// With --role node, join without a vote, to serve reads and data. --non-voter=false later promotes the node
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) non_voter: Option<bool>,
    /// Run no sandboxes on the first machine
    #[arg(long, conflicts_with_all = ["join", "role"])]
    pub(crate) no_agent: bool,
    /// Name of this machine in the cluster [default: the first label of the host name]
    #[arg(long, value_parser = name)]
    pub(crate) name: Option<String>,
    /// Host name or IP address at which others reach this machine [default: its address on the route to the cluster, or
    /// on the default route]
    #[arg(long, value_parser = host)]
    pub(crate) host: Option<String>,
    /// Store for volumes and images. Its credentials are copied from the environment to /etc/sandkeeper/store.env
    /// [default: /var/lib/sandkeeper/store]
    #[arg(long, value_name = "URL", value_parser = parse::Confidential(store))]
    pub(crate) volume_store: Option<String>,
    /// Store for the cluster's hourly backups, with the same credentials [default: /var/lib/sandkeeper/backups]
    #[arg(long, value_name = "URL", value_parser = parse::Confidential(store))]
    pub(crate) backup_store: Option<String>,
    /// DNS name of the gateways, which previews need. Point it and its subdomains at them
    #[arg(long, value_parser = domain)]
    pub(crate) domain: Option<String>,
    /// Port on which the gateway serves HTTPS [default: 443]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) gateway_port: Option<u16>,
    /// Add no firewall rules for the packets of sandboxes. --keep-firewall=false undoes this
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) keep_firewall: Option<bool>,
    /// Use stricter defaults: a user namespace, default limits, lifetimes that keep homes, grants for activity, and
    /// published ports on loopback. On a control node, it also applies to the machines that join later. --harden=false
    /// exempts a machine [default: as the cluster, for a new machine]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) harden: Option<bool>,
    /// Serve metrics on all addresses instead of loopback. Their ports (7602, 7606 and 7607) have no authentication
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) expose_metrics: Option<bool>,
    /// After a rotation of the CA, replace the gateway's signing key, which ends the access tokens of running sandboxes. Run
    /// this on every control node
    #[arg(long)]
    pub(crate) new_signing_key: bool,
    /// Pool of this machine's agent [default: default]
    #[arg(long, value_name = "NAME", value_parser = pool)]
    pub(crate) pool: Option<String>,
    /// Give this worker a unique ID. At an orderly shutdown it drains for 20 s, ends its other sandboxes, and leaves
    #[arg(long)]
    pub(crate) ephemeral: bool,
    /// Only install the AppArmor profiles with which this program runs containers without root
    #[arg(long, conflicts_with_all = CHANGES, conflicts_with = "refresh")]
    pub(crate) apparmor: bool,
    /// Only renew certificates that are due, and update the addresses of the control nodes. A timer runs this
    #[arg(long, conflicts_with_all = CHANGES)]
    pub(crate) refresh: bool,
    /// Print what would be done, and change nothing. Only --restore and --recover then contact stores and nodes
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// What a unit does while the machine shuts down
    #[arg(long, value_enum, hide = true, conflicts_with_all = CHANGES)]
    pub(crate) at_shutdown: Option<ShutdownStep>,
    #[command(flatten)]
    pub(crate) removal: RemovalArgs,
    #[command(flatten)]
    pub(crate) disaster: DisasterArgs,
    #[command(flatten)]
    pub(crate) site: SiteArgs,
}

/// The flags that take machines out of the cluster.
#[derive(Args, Debug)]
#[command(next_help_heading = "Removing machines")]
pub struct RemovalArgs {
    /// Drain this machine, remove it from its cluster, and revoke its own credentials. Its data is set aside
    #[arg(long, conflicts_with_all = CHANGES, conflicts_with_all = ["refresh", "apparmor", "remove"])]
    pub leave: bool,
    /// With --leave, end the sandboxes that cannot move, instead of waiting for them
    #[arg(long, requires = "leave")]
    pub terminate: bool,
    /// On a control node, remove these dead machines and revoke their own credentials: names, comma-separated
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = CHANGES, conflicts_with_all = ["refresh", "apparmor"])]
    pub remove: Vec<String>,
    /// With --remove or --restore, guarantee that those machines, or all of the backup's, are off. Their sandboxes fail
    #[arg(long, requires = "drops_agents")]
    pub fenced: bool,
    /// With --remove, or --restore and --fenced, let their volumes continue from the last checkpoints
    #[arg(long, requires = "drops_agents")]
    pub discard_volumes: bool,
}

/// The flags that bring a cluster back.
#[derive(Args, Debug)]
#[command(next_help_heading = "After a disaster")]
pub struct DisasterArgs {
    /// After the quorum is lost for good, make this control node the start of a new cluster with its data
    #[arg(long, conflicts_with_all = ["restore", "join"])]
    pub recover: bool,
    /// Bring a cluster back from the newest backup in this store, from the URL of one backup, or from a file
    #[arg(long, value_name = "URL", value_parser = parse::Confidential(parse::any), conflicts_with_all = ["join", "role"])]
    pub restore: Option<String>,
    /// The saved CA directory of that cluster [default: /etc/sandkeeper/pki]
    #[arg(long, value_name = "DIR", value_parser = parse::path(), requires = "restore")]
    pub keys: Option<PathBuf>,
    /// The cluster to restore, if the store has the backups of several
    #[arg(long, value_name = "ID", requires = "restore")]
    pub cluster: Option<Uuid>,
    /// Restore a copy while the original runs. It takes over no agents, and keeps its backups on this machine
    #[arg(long, requires = "restore")]
    pub drill: bool,
}

/// The value of `--at-shutdown`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum ShutdownStep {
    /// Before the agent stops
    Drain,
    /// After the sandboxes have ended
    Report,
}

/// A value of `--role`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Joiner {
    /// A worker, which runs sandboxes
    Agent,
    /// A control node with its gateway
    Node,
}

/// The name of a machine.
pub fn name(text: &str) -> Result<String, ParseError> {
    if parse::is_dns_label(text) && text.len() <= MAX_NAME && !text.eq_ignore_ascii_case("localhost") {
        return Ok(text.to_ascii_lowercase());
    }
    Err(format!("expected a unique name of at most {MAX_NAME} letters, digits and hyphens").into())
}

fn pool(text: &str) -> Result<String, ParseError> {
    let is_label = parse::is_dns_label(text);
    is_label
        .then(|| text.to_ascii_lowercase())
        .ok_or_else(|| "expected at most 63 letters, digits and hyphens".into())
}

fn host(text: &str) -> Result<String, ParseError> {
    if text.parse::<Host>().map_err(ParseError::new)?.is_wildcard() {
        return Err("others cannot connect to a wildcard address".into());
    }
    Ok(text.trim_matches(['[', ']']).to_owned())
}

fn domain(text: &str) -> Result<String, ParseError> {
    let domain = gateway::domain(text)?;
    if domain.contains(':') { Err("set the port with --gateway-port".into()) } else { Ok(domain) }
}

/// The canonical URL of a store.
pub fn store(text: &str) -> Result<String, ParseError> {
    let url = text.parse::<StoreUrl>().map_err(|error| error.reason().to_owned())?;
    match HIDDEN.iter().find(|hidden| url.as_directory().is_some_and(|dir| dir.starts_with(hidden))) {
        Some(hidden) => {
            Err(format!("the control node's service cannot see {hidden}; use a directory below /srv").into())
        }
        None => Ok(url.to_string()),
    }
}
