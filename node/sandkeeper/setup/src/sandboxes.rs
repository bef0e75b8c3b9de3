//! Starts the agent, and tests that its sandboxes will work.

use std::path::Path;

use anyhow::{Result, bail};
use sandkeeper_agent::host::{Blockage, Firewall};
use sandkeeper_agent::{AgentConfig, RuntimeConfig};
use sandkeeper_cli_base::output::{note, warning};
use sandkeeper_daemons::{agent, settings};

use crate::choices::Choices;
use crate::layout::Service;
use crate::plan::Plan;
use crate::self_test::{self, ContainerTest, Download, Failure};
use crate::systemd;

pub async fn start_agent(choices: &Choices, plan: &Plan) -> Result<()> {
    let Some(config) = installed_settings() else {
        // Its log has the reason, or its unit adds what the file lacks.
        return systemd::start(Service::AGENT, plan.health(Service::AGENT)).await;
    };
    if choices.opens_firewall() {
        for Blockage { by, command, .. } in blockages(&config) {
            note(format!(
                "Opening the firewall for the traffic of sandboxes, because {by} drops forwarded packets:\n  {command}\n\
                 The agent repeats this after a reboot. --keep-firewall turns it off."
            ));
            // It does so at its start.
            systemd::require_restart(Service::AGENT)?;
        }
    }
    systemd::start(Service::AGENT, plan.health(Service::AGENT)).await
}

/// Fails if the machine cannot run a container with a network.
pub async fn test(choices: &Choices) -> Result<()> {
    let Some(config) = installed_settings() else {
        warning(
            "sandboxes were not tested, because the agent's settings are incomplete; run `sandkeeper doctor`",
        );
        return Ok(());
    };
    if matches!(config.runtime, RuntimeConfig::Oci(_)) {
        note("Testing a container with a network");
        let test = ContainerTest {
            settings: Some(Service::AGENT.settings.into()),
            has_egress: config.network.nat,
            download: Download::default(),
        };
        if let Err(Failure::Container(error) | Failure::Download(error)) = self_test::container(test).await {
            bail!(
                "the services run, but a test container has failed: {error}\nFix the cause, and repeat this command."
            );
        }
    }
    for Blockage { by, command, .. } in blockages(&config) {
        let problem = format!("sandboxes have no egress, because {by} drops forwarded packets");
        // A blockage is a failure only if the agent should have removed it.
        if choices.opens_firewall() {
            bail!(
                "the services run, but {problem}; `journalctl -u sandkeeper-agent` says why the firewall was not \
                 opened, and --keep-firewall leaves it to you"
            );
        }
        warning(&format!("{problem}; to open the firewall, run `{command}`, or pass --keep-firewall=false"));
    }
    Ok(())
}

/// None if the agent's settings are incomplete or invalid.
pub fn installed_settings() -> Option<AgentConfig> {
    let settings::Arguments { args, globals } =
        settings::arguments(Path::new(Service::AGENT.settings)).ok()?;
    agent::check_settings(args, &globals).ok()
}

fn blockages(config: &AgentConfig) -> Vec<Blockage> {
    let rules = Firewall::read().ok().filter(|_| config.network.nat);
    rules.map_or_default(|rules| rules.blocking_egress(config.network.subnet))
}
