//! `sandkeeper setup`: installs, restores and removes the services of a machine.
//!
//! Internal to Sandkeeper: any release may change it.
//!
//! A run gathers `facts`, resolves the `choices`, and makes a `plan` of files. Nothing changes until the `checks` pass.
//! `execute` then gets the machine's certificate, installs the files and starts the services. Each step is atomic or can
//! be repeated, so the next run completes an interrupted one.
//!
//! It runs on the main thread, outside the runtime's workers, so it may block on files.
//!
//! The other public items are the steps that `dev`, `doctor`, `tls`, `agents drain` and `cluster restore` also take.

#![allow(missing_docs, clippy::missing_panics_doc, reason = "only the command line uses this crate")]

mod args;
mod backups;
pub mod ca_directory;
mod checks;
mod choices;
mod cluster;
mod credentials;
mod departure;
mod execute;
mod facts;
#[cfg(test)]
mod golden;
mod harden;
mod install;
mod invitations;
pub mod kept_token;
pub mod layout;
mod member;
mod plan;
mod recover;
mod refresh;
mod removal;
mod report;
mod restore;
mod sandboxes;
pub mod self_test;
mod settings;
pub mod site;
pub mod stored_backups;
mod systemd;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::Path;

use anyhow::anyhow;
use sandkeeper_cli_base::credentials::read_token;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output;
use sandkeeper_daemons::agent::ExtraSettings;
use sandkeeper_enrolment::TokenSource;

pub use self::args::SetupArgs;
use self::choices::Choices;
use self::credentials::Issuer;
use self::execute::Run;
use self::facts::{Facts, read};
use self::layout::{ADMIN, AGENT_PRESET, STORE_ENV, Service};
use self::plan::Plan;
pub use self::refresh::refresh_now;

/// Sets up this machine.
pub async fn run(args: SetupArgs) -> Result<(), CliError> {
    if args.apparmor {
        return Ok(install::apparmor_profiles()?);
    }
    if let Some(step) = args.at_shutdown {
        return Box::pin(departure::at_shutdown(step)).await;
    }
    let _lock = match checks::unsupported() {
        _ if args.dry_run => None,
        Some(reason) => return Err(anyhow!(reason).into()),
        None => Some(install::lock().await?),
    };
    let mut facts = Facts::gather(&args.join)?;
    let names_store =
        args.volume_store.is_some() || args.backup_store.is_some() || args.disaster.restore.is_some();
    if !names_store && Path::new(STORE_ENV).exists() {
        // The operator's own credentials must not replace the service's by accident.
        facts.store_variables.clear();
    }
    let earlier = Choices::earlier(&args, &facts, &read)?;
    if args.refresh {
        return Box::pin(refresh::run(earlier, &facts)).await;
    }
    let work = async {
        if args.removal.leave {
            Box::pin(removal::leave(earlier, &args.removal)).await
        } else if args.removal.remove.is_empty() {
            Box::pin(set_up(&args, &facts, earlier)).await
        } else {
            Box::pin(removal::remove(earlier, &args.removal)).await
        }
    };
    let mut interrupt = Interrupt::listen()?;
    tokio::select! {
        biased;
        _ = interrupt.received() => Err(anyhow!("interrupted; repeat this command to finish the setup").into()),
        done = work => output::text(&done?.join("\n\n")),
    }
}

/// Returns the paragraphs to print.
async fn set_up(args: &SetupArgs, facts: &Facts, earlier: Option<Choices>) -> Result<Vec<String>, CliError> {
    let earlier = earlier.as_ref();
    let mut choices =
        Choices::resolve(args, facts, earlier).map_err(|error| CliError::Usage(error.to_string()))?;
    let is_new_agent = choices.role.has_agent() && earlier.is_none_or(|earlier| !earlier.role.has_agent());
    let given = args.site.agent_settings()?;
    let preset = if is_new_agent && given.is_none() { agent_preset()? } else { None };
    args.site.apply(given.as_ref(), &mut choices.site)?;
    if let Some(preset) = &preset {
        choices.site.agent = preset.table.clone();
    }
    choices.site.warn_of_unused_proxy();
    choices.site.warn_of_unused_authorities(Path::new(ADMIN));
    checks::agent_settings(&choices, facts)?;
    let restore = restore::prepare(args, &mut choices, facts).await?;
    harden::check(&choices)?;
    // The preset is in the place of the file that setup writes. The plan must not take it for an edit of that file.
    let replaces_preset = preset.is_some_and(|preset| preset.path == Path::new(Service::AGENT.settings));
    let files =
        |path: &str| if replaces_preset && path == Service::AGENT.settings { Ok(None) } else { read(path) };
    let plan = Plan::new(&choices, earlier, facts, &files)?;
    let problems = checks::problems(&choices, facts, &plan).await;
    let mut findings = restore.as_ref().map(restore::Prepared::summary);
    if args.disaster.recover {
        if !args.dry_run {
            Issuer::load()?.admin()?;
        }
        findings = Some(recover::check(&choices).await?);
    }
    // A dry run also works on a machine that could not run the services, so its problems are only warnings.
    if args.dry_run {
        problems.iter().map(String::as_str).for_each(output::warning);
        output::warning(checks::unsupported().unwrap_or_default());
        return Ok(findings.into_iter().chain([report::dry_run(&choices, facts, &plan)]).collect());
    }
    if !problems.is_empty() {
        return Err(anyhow!(problems.join("\n")).into());
    }
    checks::proxy(&choices, earlier).await?;
    let token = match args.join_token.source() {
        Some(TokenSource::Text(token)) => Some(token),
        Some(TokenSource::File(path)) => Some(read_token(&path)?),
        _ => None,
    };
    if let Some(token) = &token {
        credentials::check_same_cluster(&choices, token)?;
    }
    if replaces_preset {
        output::note(format!(
            "Taking the settings in {}, which is now {AGENT_PRESET}",
            Service::AGENT.settings
        ));
        fs::rename(Service::AGENT.settings, AGENT_PRESET)?;
    }
    if let Some(findings) = findings {
        output::text(&format!("{findings}\n"))?;
    }
    Run { args, facts, choices, plan, token, restore }.execute().await
}

/// The further settings that were put into the agent's file before its first setup, as cloud-init would.
fn agent_preset() -> Result<Option<ExtraSettings>, CliError> {
    for path in [Service::AGENT.settings, AGENT_PRESET] {
        let table = read(path)?.and_then(|text| text.parse::<toml::Table>().ok());
        // The package's example and the files of setup are complete.
        if table.is_some_and(|table| !table.contains_key("data_dir")) {
            return ExtraSettings::read(Path::new(path)).map(Some);
        }
    }
    Ok(None)
}
