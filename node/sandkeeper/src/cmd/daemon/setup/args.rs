//! The flags of `sandkeeper setup`.

use clap::{Args, ValueEnum};
use sandkeeper_store::StoreUrl;
use sandkeeper_transport::address::Host;

use crate::cmd::daemon::gateway;
use crate::cmd::daemon::join_token::JoinTokenArgs;
use crate::cmd::daemon::site::SiteArgs;
use crate::parse;

/// The names of a machine's tokens add a prefix, and must be DNS labels too.
const MAX_NAME: usize = 55;
/// The control node's unit cannot see these directories.
pub const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// The flags of a whole setup, except those that a variable may set.
const CHANGES: [&str; 14] = [
    "join",
    "role",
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
];

/// Set up this machine as a secured cluster under systemd, or add it to one
///
/// Without --join, this starts a control node, an agent and a gateway, and prints the commands that add further
/// machines. It needs root.
///
/// If Docker, ufw or firewalld drops forwarded packets, the agent adds rules for those of sandboxes. At the end, setup
/// tests the machine with a real container.
///
/// You can repeat it, and need not repeat its flags. It renews the certificates that it has issued, and never
/// overwrites data, or settings and units that you have edited.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper setup --dry-run\n  \
    sandkeeper setup --volume-store 's3://sandkeeper/production?region=eu-west-1'\n  \
    sandkeeper setup --proxy http://proxy.example.com:3128 --trust-ca company.crt\n  \
    sandkeeper setup --join 10.0.0.1:7600 --role agent --join-token-file token")]
pub struct SetupArgs {
    /// Join the cluster of these control nodes: API addresses, comma-separated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse::address, requires = "role")]
    pub(super) join: Vec<String>,
    /// What this machine joins as
    #[arg(long, value_enum, requires = "join")]
    pub(super) role: Option<Joiner>,
    #[command(flatten)]
    pub(super) join_token: JoinTokenArgs,
    /// Run no sandboxes on the first machine
    #[arg(long, conflicts_with = "join")]
    pub(super) no_agent: bool,
    /// Name of this machine in the cluster [default: the first label of the host name]
    #[arg(long, value_parser = name)]
    pub(super) name: Option<String>,
    /// Host name or IP address at which others reach this machine [default: its address on the route to the cluster, or
    /// on the default route]
    #[arg(long, value_parser = host)]
    pub(super) host: Option<String>,
    /// Store for volumes and images. Its credentials are copied from the environment to /etc/sandkeeper/store.env
    /// [default: /var/lib/sandkeeper/store]
    #[arg(long, value_name = "URL", value_parser = parse::Confidential(store))]
    pub(super) volume_store: Option<String>,
    /// Store for hourly backups, with the same credentials [default: no backups]
    #[arg(long, value_name = "URL", value_parser = parse::Confidential(store))]
    pub(super) backup_store: Option<String>,
    /// DNS name of the gateways, which previews need. Point it and its subdomains at them
    #[arg(long, value_parser = domain)]
    pub(super) domain: Option<String>,
    /// Port on which the gateway serves HTTPS [default: 443]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) gateway_port: Option<u16>,
    /// Add no firewall rules for the packets of sandboxes. --keep-firewall=false undoes this
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) keep_firewall: Option<bool>,
    /// Only install the AppArmor profiles with which this program runs containers without root
    #[arg(long, conflicts_with_all = CHANGES, conflicts_with = "refresh")]
    pub(super) apparmor: bool,
    /// Only renew certificates that are due, and update the addresses of the control nodes. A timer runs this
    #[arg(long, conflicts_with_all = CHANGES)]
    pub(super) refresh: bool,
    /// Print what would be done, change nothing, and contact neither the cluster nor the store
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) site: SiteArgs,
}

/// The value of `--role`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Joiner {
    /// A worker, which runs sandboxes
    Agent,
    /// A control node with its gateway
    Node,
}

/// The name of a machine.
pub fn name(text: &str) -> Result<String, String> {
    if parse::is_dns_label(text) && text.len() <= MAX_NAME && !text.eq_ignore_ascii_case("localhost") {
        return Ok(text.to_ascii_lowercase());
    }
    Err(format!("expected a unique name of at most {MAX_NAME} letters, digits and hyphens"))
}

fn host(text: &str) -> Result<String, String> {
    if text.parse::<Host>().map_err(|error| error.to_string())?.is_wildcard() {
        return Err("others cannot connect to a wildcard address".to_owned());
    }
    Ok(text.trim_matches(['[', ']']).to_owned())
}

fn domain(text: &str) -> Result<String, String> {
    let domain = gateway::domain(text)?;
    if domain.contains(':') { Err("set the port with --gateway-port".to_owned()) } else { Ok(domain) }
}

/// The canonical URL of a store.
pub fn store(text: &str) -> Result<String, String> {
    let url = text.parse::<StoreUrl>().map_err(|error| error.reason().to_owned())?;
    match HIDDEN.iter().find(|hidden| url.as_directory().is_some_and(|dir| dir.starts_with(hidden))) {
        Some(hidden) => {
            Err(format!("the control node's service cannot see {hidden}; use a directory below /srv"))
        }
        None => Ok(url.to_string()),
    }
}
