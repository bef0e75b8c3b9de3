//! `setup --refresh`, which a timer runs on control nodes. It renews certificates, and follows the CA and the membership.
//!
//! Nobody watches it, so it creates no token, starts no stopped service, and restarts only the gateway.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{note, warning};

use crate::choices::Choices;
use crate::credentials::{self, Issuer};
use crate::facts::{Facts, read};
use crate::layout::{ADMIN, API_KEY, CLIENT_ENV, REFRESH_SERVICE, REFRESH_TIMER, Service};
use crate::plan::{Action, File, Plan};
use crate::{cluster, harden, install, report, systemd};

pub async fn run(earlier: Option<Choices>, facts: &Facts) -> Result<(), CliError> {
    let mut choices = earlier
        .filter(|choices| !choices.members.is_empty())
        .context("--refresh needs a control node that `sandkeeper setup` has set up")?;
    if credentials::is_renewal_due() {
        note("Renewing the certificates of the admin and the gateway");
        Issuer::load()?.renew(&choices)?;
    }
    credentials::share_signing_key()?;
    let admin = cluster::admin(choices.servers())?;
    let members = cluster::members(&admin, None).await?;
    let needs_restart = choices.misses_a_majority_of(&members);
    choices.members = members;
    // Commands report an address that does not respond, so theirs follow every change.
    if let Ok(api_key) = fs::read_to_string(Path::new(ADMIN).join(API_KEY)) {
        install::file(&File::new(CLIENT_ENV, &report::client_env(&choices, api_key.trim()), None, &read)?)?;
    }
    if needs_restart {
        write_addresses(&choices, facts).await?;
    }
    harden::adopt(&choices, &admin).await
}

/// Does the timer's work at once, if this is a control node that setup has set up and the caller is root.
pub async fn refresh_now() -> Result<()> {
    let has_timer =
        systemd::is_running() && systemd::run("systemctl", &["is-enabled", REFRESH_TIMER]).await.is_ok();
    if !has_timer || !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    // A run that is in progress may have read the files too early.
    systemd::run("systemctl", &["restart", REFRESH_SERVICE]).await.map(drop)
}

async fn write_addresses(choices: &Choices, facts: &Facts) -> Result<()> {
    let plan = Plan::new(choices, Some(choices), facts, &read)?;
    let servers = choices.servers().join(",");
    for file in &plan.files {
        let Some(service) = file.reader.filter(|service| service.settings == file.path) else { continue };
        if file.action == Action::KeepEdited {
            warning(&format!("{} has been edited; check that it lists the nodes at {servers}", file.path));
            continue;
        }
        install::file(file)?;
        // A running control node or agent learns the members by itself.
        if service == Service::GATEWAY {
            note(format!("Restarting {} with the control nodes {servers}", service.name));
            systemd::run("systemctl", &["try-restart", service.name]).await?;
        }
    }
    // This comes last, so that the next run completes an interrupted one.
    install::record(choices)
}
