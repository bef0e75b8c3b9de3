//! The flags of `dev` and `setup` for a company's network, and for further settings of agents.

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use sandkeeper_agent::SYSTEM_BUNDLES;
use sandkeeper_agent::images::Mirror;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::warning;
use sandkeeper_cli_base::parse::{self, Confidential, ParseError};
use sandkeeper_daemons::agent::{ExtraSettings, authorities};
use serde::{Deserialize, Serialize};

/// Never reached through the proxy: this machine, private addresses, and a cloud's service for credentials.
const DIRECT: &str = "localhost,127.0.0.0/8,::1,10.0.0.0/8,172.16.0.0/12,192.168.0.0/16,169.254.0.0/16,metadata.google.internal";
/// The name of the file with [`Site::authorities`], which has a directory of its own.
pub const AUTHORITIES: &str = "authorities.crt";

/// These flags accept an empty value, which undoes an earlier `setup`.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Company network and agent settings")]
pub struct SiteArgs {
    /// HTTP proxy, as `http://[USER:PASSWORD@]HOST:PORT`, for pulls, stores, builds and the web traffic of sandboxes
    #[arg(long, env = "SANDKEEPER_PROXY", value_name = "URL", value_parser = Confidential(proxy), hide_env_values = true)]
    proxy: Option<String>,
    /// Registries and stores to reach without the proxy: domains and networks, comma-separated [default: NO_PROXY]
    #[arg(long, value_name = "HOSTS")]
    no_proxy: Option<String>,
    /// PEM file with private certificate authorities, which pulls, stores, builds and sandboxes then trust
    #[arg(long, value_name = "FILE")]
    trust_ca: Option<String>,
    /// Mirror to try before a registry, such as docker.io=mirror.example.com; repeatable
    #[arg(long = "registry-mirror", env = "SANDKEEPER_REGISTRY_MIRRORS", value_name = "REGISTRY=MIRROR", value_parser = Confidential(mirror), value_delimiter = ',', hide_env_values = true)]
    registry_mirrors: Vec<String>,
    /// TOML file with further settings of `sandkeeper agent`. They replace this command's defaults, but not its flags
    #[arg(long, value_name = "FILE")]
    agent_config: Option<String>,
}

fn proxy(text: &str) -> Result<String, ParseError> {
    if text.is_empty() {
        return Ok(String::new());
    }
    // This escapes the password, so that an environment file can hold it.
    text.parse::<sandkeeper_agent::UpstreamProxy>().map(|proxy| proxy.to_url()).map_err(ParseError::new)
}

fn mirror(text: &str) -> Result<String, ParseError> {
    let text = text.trim();
    if !text.is_empty() {
        text.parse::<Mirror>().map_err(ParseError::new)?;
    }
    Ok(text.to_owned())
}

/// The network and agent settings from the flags and their files. An empty string means unset.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Site {
    /// May have a password.
    pub proxy: String,
    no_proxy: String,
    /// In PEM.
    pub authorities: String,
    /// Comma-separated.
    pub registry_mirrors: String,
    pub agent: toml::Table,
}

impl SiteArgs {
    /// The file of `--agent-config`. Blocks.
    pub fn agent_settings(&self) -> Result<Option<ExtraSettings>, CliError> {
        let path = self.agent_config.as_deref().filter(|path| !path.is_empty());
        path.map(|path| ExtraSettings::read(Path::new(path))).transpose()
    }

    /// Changes what the flags name. `agent` is from [`Self::agent_settings`]. Blocks.
    pub fn apply(&self, agent: Option<&ExtraSettings>, site: &mut Site) -> Result<(), CliError> {
        if let Some(proxy) = &self.proxy {
            site.proxy.clone_from(proxy);
        }
        let inherited = variable("NO_PROXY").filter(|_| self.proxy.is_some() && site.no_proxy.is_empty());
        if let Some(hosts) = self.no_proxy.clone().or(inherited) {
            if hosts.contains(['\'', '\n']) {
                return Err(CliError::Usage(
                    "--no-proxy and NO_PROXY cannot have a quote or a line break".to_owned(),
                ));
            }
            site.no_proxy = hosts;
        }
        match self.trust_ca.as_deref() {
            Some("") => site.authorities.clear(),
            Some(path) => site.authorities = authorities::read(Path::new(path)).context("--trust-ca")?,
            None => {}
        }
        if !self.registry_mirrors.is_empty() {
            site.registry_mirrors = self.registry_mirrors.join(",");
        }
        if self.agent_config.is_some() {
            site.agent = agent.map_or_default(|agent| agent.table.clone());
        }
        Ok(())
    }
}

impl Site {
    /// The variables for the HTTP clients of all services. `dir` has [`AUTHORITIES`].
    pub fn variables(&self, dir: &Path) -> BTreeMap<String, String> {
        let mut variables = BTreeMap::new();
        if !self.proxy.is_empty() {
            let direct = format!("{DIRECT},{}", self.no_proxy).trim_end_matches(',').to_owned();
            for (name, value) in
                [("HTTP_PROXY", &self.proxy), ("HTTPS_PROXY", &self.proxy), ("NO_PROXY", &direct)]
            {
                variables.insert(name.to_owned(), value.clone());
                variables.insert(name.to_lowercase(), value.clone());
            }
        }
        if !self.authorities.is_empty() {
            // The variable replaces the system's authorities, so it lists their directory too.
            let system = SYSTEM_BUNDLES.into_iter().map(PathBuf::from).find(|bundle| bundle.exists());
            let dirs = [dir].into_iter().chain(system.as_deref().and_then(Path::parent));
            let dirs: Vec<_> = dirs.map(Path::to_string_lossy).collect();
            variables.insert("SSL_CERT_DIR".to_owned(), dirs.join(":"));
        }
        variables
    }

    /// The settings of an agent that follow from the flags, except for the proxy's URL, which may have a password. `dir`
    /// has [`AUTHORITIES`].
    pub fn agent_settings(&self, dir: &Path, has_nat: bool) -> toml::Table {
        let mut settings = toml::Table::new();
        if has_nat && !self.proxy.is_empty() && !self.agent.contains_key("network_proxy_all") {
            settings.insert("network_proxy_all".to_owned(), true.into());
        }
        if !self.authorities.is_empty() {
            settings.insert("network_ca".to_owned(), dir.join(AUTHORITIES).display().to_string().into());
        }
        if !self.registry_mirrors.is_empty() {
            settings.insert("registry_mirrors".to_owned(), self.registry_mirrors.as_str().into());
        }
        settings
    }

    /// A boolean of --agent-config, in any spelling.
    pub fn agent_flag(&self, key: &str) -> Option<bool> {
        parse::boolean(self.agent.get(key)?.to_string().trim_matches('"')).ok()
    }

    /// Warns if the shell trusts authorities that services will not. `own` is the directory of the cluster's bundle.
    pub(crate) fn warn_of_unused_authorities(&self, own: &Path) {
        let is_extra =
            |file: &String| !Path::new(file).starts_with(own) && !SYSTEM_BUNDLES.contains(&file.as_str());
        if self.authorities.is_empty() && variable("SSL_CERT_FILE").as_ref().is_some_and(is_extra) {
            warning(
                "this shell has SSL_CERT_FILE, but services and sandboxes trust it only with --trust-ca FILE",
            );
        }
    }

    /// Warns if the shell has a proxy that sandboxes will not use.
    pub fn warn_of_unused_proxy(&self) {
        if self.proxy.is_empty()
            && !self.agent.contains_key("network_proxy")
            && variable("HTTPS_PROXY").is_some()
        {
            warning(
                "this shell has HTTPS_PROXY, but services, builds and sandboxes use a proxy only with --proxy URL",
            );
        }
    }
}

/// A variable in upper or lower case.
fn variable(name: &str) -> Option<String> {
    [name, &name.to_lowercase()].into_iter().flat_map(env::var).find(|value| !value.is_empty())
}
