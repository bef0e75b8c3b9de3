//! The services of a machine, and where their files are.

/// Settings and credentials.
pub(crate) const CONFIG: &str = "/etc/sandkeeper";
/// The choices of earlier runs.
pub(crate) const RECORD: &str = "/etc/sandkeeper/setup.json";
/// Those for a company's network and for the agent, which may have passwords.
pub(crate) const SITE_RECORD: &str = "/etc/sandkeeper/site.json";
/// The services' variables for that network, and the directory with its authorities.
pub(crate) const SITE_ENV: &str = "/etc/sandkeeper/site.env";
pub const TRUSTED: &str = "/etc/sandkeeper/trusted";
pub(crate) const STORE_ENV: &str = "/etc/sandkeeper/store.env";
pub const CLIENT_ENV: &str = "/etc/sandkeeper/client.env";
/// The CA directory, on the first machine.
pub(crate) const PKI: &str = "/etc/sandkeeper/pki";
/// The admin's certificate, and the key for E2B's SDKs.
pub const ADMIN: &str = "/etc/sandkeeper/admin";
pub const API_KEY: &str = "api-key";
pub(crate) const GATEWAY: &str = "/etc/sandkeeper/gateway";
/// The agent's settings from before the first setup.
pub(crate) const AGENT_PRESET: &str = "/etc/sandkeeper/agent.toml.before-setup";

pub const STATE: &str = "/var/lib/sandkeeper";
pub(crate) const NODE_DATA: &str = "/var/lib/sandkeeper/server";
pub(crate) const NODE_TLS: &str = "/var/lib/sandkeeper/tls";
pub(crate) const AGENT_DATA: &str = "/var/lib/sandkeeper/agent";
pub(crate) const AGENT_TLS: &str = "/var/lib/sandkeeper/agent/tls";
pub(crate) const LOCAL_STORE: &str = "/var/lib/sandkeeper/store";
pub(crate) const LOCAL_BACKUPS: &str = "/var/lib/sandkeeper/backups";
/// The lock, and a file for each service that waits for a restart.
pub const RUN: &str = "/run/sandkeeper-setup";

pub(crate) const PACKAGED_PROGRAM: &str = "/usr/bin/sandkeeper";
/// Where the program is copied without the package. The units cannot see home directories.
pub(crate) const LOCAL_PROGRAM: &str = "/usr/local/bin/sandkeeper";

/// Runs `setup --refresh` on control nodes.
pub(crate) const REFRESH_TIMER: &str = "sandkeeper-refresh.timer";
pub(crate) const REFRESH_SERVICE: &str = "sandkeeper-refresh.service";

/// Drains an ephemeral worker at shutdown.
pub(crate) const DRAIN_UNIT: &str = "sandkeeper-drain.service";

pub(crate) const API_PORT: u16 = 7600;
pub(crate) const PEER_PORT: u16 = 7601;
pub(crate) const HTTPS_PORT: u16 = 443;

/// A file of the Debian package. The crate's `deploy/` links to them, so that `cargo package` includes them.
macro_rules! packaged {
    ($name:literal) => {
        include_str!(concat!("../deploy/", $name))
    };
}

pub(crate) const USERS: &str = packaged!("sysusers.conf");
pub(crate) const SHUTDOWN_UNIT: &str = packaged!("sandkeeper-shutdown.service");

/// A systemd service.
#[derive(Debug, PartialEq, Eq)]
pub struct Service {
    pub name: &'static str,
    pub unit: &'static str,
    /// The path of its settings, and what the package installs there.
    pub settings: &'static str,
    pub example: &'static str,
    /// The setting with the address of `/readyz`.
    pub health_key: &'static str,
}

impl Service {
    pub const SERVER: &'static Self = &Self {
        name: "sandkeeper-server",
        unit: packaged!("sandkeeper-server.service"),
        settings: "/etc/sandkeeper/server.toml",
        example: packaged!("server.toml"),
        health_key: "listen_http",
    };
    pub const AGENT: &'static Self = &Self {
        name: "sandkeeper-agent",
        unit: packaged!("sandkeeper-agent.service"),
        settings: "/etc/sandkeeper/agent.toml",
        example: packaged!("agent.toml"),
        health_key: "listen_http",
    };
    pub(crate) const GATEWAY: &'static Self = &Self {
        name: "sandkeeper-gateway",
        unit: packaged!("sandkeeper-gateway.service"),
        settings: "/etc/sandkeeper/gateway.toml",
        example: packaged!("gateway.toml"),
        health_key: "listen_metrics",
    };
}
