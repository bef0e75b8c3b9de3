//! The flags that `dev` passes on to its agents.

use std::fmt::Display;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use ipnet::Ipv4Net;
use sandkeeper_agent::HostDir;
use sandkeeper_cli_base::parse::{self, Confidential};
use sandkeeper_daemons::agent::{absolute_path, proxy, subnet};
use serde::{Serialize, Serializer};
use toml::{Table, Value};

use super::host_dirs;

/// The name of each field is the key of the agent's setting, so a new field needs no further code.
#[derive(Args, Clone, Debug, Default, Serialize)]
pub struct AgentFlags {
    /// Define a runtime class for containers, such as gvisor=runsc; repeatable
    #[arg(long = "runtime-class", value_name = "NAME=RUNTIME", value_parser = parse::pair)]
    #[serde(serialize_with = "as_pairs")]
    pub runtime_classes: Vec<(String, String)>,
    /// With --runtime containerd or qemu: path of the containerd socket [default: /run/containerd/containerd.sock]
    #[arg(long, env = "SANDKEEPER_CONTAINERD_ADDRESS", value_name = "SOCKET", hide_env_values = true)]
    pub containerd_address: Option<PathBuf>,
    /// Run containers in a user namespace (sets the agents' --userns)
    #[arg(long)]
    pub userns: bool,
    /// Accept sandboxes with --nesting, which can run Docker (sets the agents' --allow-nesting)
    #[arg(long)]
    pub allow_nesting: bool,
    /// Accept containers with --save-memory; needs root and CRIU (sets the agents' --allow-save-memory)
    #[arg(long)]
    pub allow_save_memory: bool,
    /// Offer a directory that containers mount with --mount-host; it is writable unless PATH ends with :ro; repeatable
    ///
    /// It takes the options of the agents' --host-dir.
    #[arg(long = "host-dir", value_name = "NAME=PATH[:OPTION]", value_parser = host_dirs::parse)]
    #[serde(serialize_with = "as_texts")]
    pub host_dirs: Vec<HostDir>,
    /// Offer the devices of this CDI kind to containers, such as nvidia.com/gpu; repeatable. Only agent-1 has them
    #[arg(long = "device-kind", value_name = "KIND", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    pub device_kinds: Vec<String>,
    /// Directory with the CDI files that describe the devices; repeatable [default: /etc/cdi and /var/run/cdi]
    #[arg(long = "cdi-dir", value_name = "DIR", value_delimiter = ',', value_parser = absolute_path)]
    pub cdi_dirs: Vec<PathBuf>,
    /// Allow egress from sandboxes on the bridge network, the default for containers (sets the agents' --network-nat)
    #[arg(long)]
    pub network_nat: bool,
    /// With --network-nat: subnet to divide among the agents for their sandboxes [default: 10.213.0.0/16]
    #[arg(long, value_name = "NETWORK", requires = "network_nat")]
    // Each agent gets only its share.
    #[serde(skip)]
    pub network_subnet: Option<Ipv4Net>,
    /// With --network-nat: DNS server for sandboxes; repeatable [default: this machine's DNS servers]
    #[arg(long, value_name = "ADDRESS", requires = "network_nat")]
    pub network_dns: Vec<Ipv4Addr>,
    /// With --network-nat: private network that sandboxes may reach, such as 10.1.2.0/24; repeatable [default: none]
    #[arg(long, value_name = "SUBNET", value_parser = subnet, value_delimiter = ',', requires = "network_nat")]
    pub network_allow: Vec<Ipv4Net>,
    /// With --network-nat: like --proxy, but only for builds and for egress rules with names or headers
    /// (sets the agents' --network-proxy)
    #[arg(long, env = "SANDKEEPER_NETWORK_PROXY", value_name = "URL", value_parser = Confidential(proxy), requires = "network_nat", hide_env_values = true)]
    // It may have a password, which must stay out of the settings file.
    #[serde(skip)]
    pub network_proxy: Option<String>,
}

impl AgentFlags {
    /// The flags that were given. The others are left out, so that --agent-config can set them.
    pub fn settings(&self) -> Result<Table, toml::ser::Error> {
        let mut settings = Table::try_from(self)?;
        settings.retain(|_, value| *value != Value::Boolean(false) && *value != Value::Array(Vec::new()));
        Ok(settings)
    }

    /// Whether a flag asks for something that only containers have.
    pub fn need_containers(&self) -> bool {
        self.userns
            || self.allow_nesting
            || self.allow_save_memory
            || !self.host_dirs.is_empty()
            || !self.device_kinds.is_empty()
            || !self.runtime_classes.is_empty()
    }
}

fn as_texts<S: Serializer>(values: &[impl Display], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(values.iter().map(ToString::to_string))
}

fn as_pairs<S: Serializer>(pairs: &[(String, String)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(pairs.iter().map(|(key, value)| format!("{key}={value}")))
}
