//! `dev --device-kind`: which agent offers this machine's devices, and what the banner says of them.

use std::path::PathBuf;

use sandkeeper_agent::{AgentConfig, OciConfig, RuntimeConfig, check_config};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1;

/// The only agent that offers devices. All agents share one machine, so two would give one device to two sandboxes.
pub const AGENT: &str = "agent-1";

/// Fails for a kind that the agent would reject, before any process starts.
pub fn check(kinds: &[String]) -> Result<(), CliError> {
    // The other settings only have to be valid.
    let mut config = AgentConfig::new(AGENT.to_owned(), PathBuf::new(), vec!["localhost:7600".to_owned()]);
    config.runtime = RuntimeConfig::Oci(OciConfig::default());
    config.device_kinds = kinds.to_vec();
    check_config(&config).map_err(|error| CliError::Usage(error.to_string()))
}

/// The banner's paragraph, with an empty line at its end. The agent's errors explain a kind without devices.
pub fn banner(kinds: &[String], agents: &[v1::Agent]) -> String {
    let Some(agent) = agents.iter().find(|agent| agent.agent_id == AGENT) else { return String::new() };
    let line = |kind: &String| {
        let prefix = format!("{kind}=");
        let count =
            agent.devices.iter().filter(|device| !device.missing && device.name.starts_with(&prefix)).count();
        format!("With `--device {kind}`, a container gets a device for itself. {AGENT} has {count}.\n")
    };
    let errors = agent.device_errors.iter().map(|error| format!("  {error}\n"));
    kinds.iter().map(line).chain(errors).chain(kinds.first().map(|_| "\n".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_counts_the_devices_of_each_kind_and_shows_errors() {
        let agents = [v1::Agent {
            agent_id: AGENT.into(),
            devices: vec![v1::Device { name: "a.test/gpu=0".into(), ..Default::default() }],
            device_errors: vec!["b.yaml is damaged".into()],
            ..Default::default()
        }];
        insta::assert_snapshot!(banner(&["a.test/gpu".into(), "a.test/gp".into()], &agents).trim_end(), @r"
        With `--device a.test/gpu`, a container gets a device for itself. agent-1 has 1.
        With `--device a.test/gp`, a container gets a device for itself. agent-1 has 0.
          b.yaml is damaged
        ");
    }
}
