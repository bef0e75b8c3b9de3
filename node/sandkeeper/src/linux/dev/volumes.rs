//! The volume settings of `dev`, and what it reports about volumes.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_client::v1;
use sandkeeper_store::StoreUrl;
use sandkeeper_vocabulary::capabilities::VOLUMES;

use super::program::Program;

/// The default volume store, below the cluster's directory.
const STORE_DIR: &str = "volume-store";

/// The flags that `dev` passes on to its control nodes and agents.
#[derive(Args, Clone, Debug, Default)]
pub struct VolumeSettings {
    /// Object store for volume checkpoints, such as s3://BUCKET/PREFIX. It is remembered in --data-dir [default: the
    /// directory volume-store in the cluster's data]
    #[arg(long, value_name = "URL", help_heading = "Volumes")]
    pub volume_store: Option<String>,
    /// Interval between checkpoints of an attached volume that has changed [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = interval, help_heading = "Volumes")]
    checkpoint_interval: Option<Duration>,
    /// How long unreferenced checkpoints stay in the volume store [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = interval, help_heading = "Volumes")]
    volume_retention: Option<Duration>,
    /// Interval between garbage collections in the volume store [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = interval, help_heading = "Volumes")]
    volume_gc_interval: Option<Duration>,
    /// Disk space for volumes on each agent [default: the agent's default]
    #[arg(long, value_name = "SIZE", value_parser = parse::size, help_heading = "Volumes")]
    disk: Option<u64>,
}

impl VolumeSettings {
    /// Adds the control nodes' settings, except for the store.
    pub fn configure_server(&self, server: &mut Program) {
        for (key, value) in [
            ("checkpoint_interval", self.checkpoint_interval),
            ("volume_retention", self.volume_retention),
            ("volume_gc_interval", self.volume_gc_interval),
        ] {
            if let Some(value) = value {
                server.set(key, humantime::format_duration(value));
            }
        }
    }

    /// Adds the agents' settings.
    pub fn configure_agent(&self, agent: &mut Program) {
        if let Some(disk) = self.disk {
            agent.set("disk", format!("{disk}B"));
        }
    }
}

/// The chosen store, or the default one of the cluster in `root`.
pub fn store(chosen: Option<&str>, root: &Path) -> Result<StoreUrl, CliError> {
    // Parsed here and not by clap, whose error would repeat a URL that wrongly contains credentials.
    let store = chosen.map_or_else(|| StoreUrl::directory(&root.join(STORE_DIR)), str::parse);
    store.map_err(|error| CliError::Usage(format!("--volume-store: {error}")))
}

/// A line for the banner if no agent supports volumes.
pub fn unavailable(agents: &[v1::Agent]) -> Option<&'static str> {
    let mut features =
        agents.iter().flat_map(|agent| &agent.capabilities).flat_map(|declared| &declared.features);
    (!agents.is_empty() && !features.any(|feature| feature == VOLUMES)).then_some(
        "Volumes are unavailable: they need root, loop devices, e2fsprogs and xfsprogs. The agents' logs have details.",
    )
}

fn interval(text: &str) -> Result<Duration, ParseError> {
    Some(parse::duration(text)?).filter(|time| time.as_secs() > 0).ok_or_else(|| "must be at least 1s".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_warns_only_if_no_agent_supports_volumes() {
        let capabilities = v1::Capabilities { features: vec!["volumes".into()], ..Default::default() };
        let able = v1::Agent { capabilities: Some(capabilities), ..Default::default() };
        assert!(unavailable(&[v1::Agent::default()]).is_some());
        assert!(unavailable(&[v1::Agent::default(), able]).is_none());
        assert!(unavailable(&[]).is_none());
    }
}
