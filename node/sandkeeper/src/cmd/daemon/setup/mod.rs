//! `sandkeeper setup`.
//!
//! A run gathers `facts`, resolves the `choices`, and makes a `plan` of files. Nothing changes until the `checks` pass.
//! It then gets the machine's certificate, installs the files and starts the services. Each step is atomic or can be
//! repeated, so the next run completes an interrupted one.
//!
//! It runs on the main thread, outside the runtime's workers, so it may block on files.

mod args;
mod checks;
mod choices;
mod cluster;
mod credentials;
mod facts;
#[cfg(test)]
mod golden;
mod install;
pub mod layout;
mod plan;
mod refresh;
mod report;
mod sandboxes;
mod settings;
mod systemd;
#[cfg(test)]
mod tests;

use std::path::Path;

use anyhow::anyhow;
use sandkeeper_client::{Client, v1};
use sandkeeper_enrolment::TokenSource;

pub use self::args::SetupArgs;
use self::choices::{Choices, MOVE_STORE, Role};
use self::credentials::Issuer;
use self::facts::{Facts, read};
use self::layout::{ADMIN, API_KEY, CLIENT_ENV, PKI, REFRESH_TIMER, Service};
use self::plan::{File, Plan};
use super::kept_token::kept_token;
use crate::credentials::read_token;
use crate::error::CliError;
use crate::interrupt::Interrupt;
use crate::output;

/// A token for control nodes is printed only until the cluster has this many, because it is worth the whole cluster.
const CONTROL_NODES: usize = 3;
/// The uses of the printed token for workers.
const WORKERS: usize = 20;

/// Sets up this machine.
pub async fn run(args: SetupArgs) -> Result<(), CliError> {
    if args.apparmor {
        return Ok(install::apparmor_profiles()?);
    }
    let _lock = match checks::unsupported() {
        _ if args.dry_run => None,
        Some(reason) => return Err(anyhow!(reason).into()),
        None => Some(install::lock().await?),
    };
    let mut facts = Facts::gather(&args.join)?;
    if args.volume_store.is_none() && args.backup_store.is_none() {
        // The operator's own credentials must not replace the service's by accident.
        facts.store_variables.clear();
    }
    let earlier = Choices::earlier(&args, &facts, &read)?;
    if args.refresh {
        return Box::pin(refresh::run(earlier, &facts)).await;
    }
    let mut choices = Choices::resolve(&args, &facts, earlier.as_ref())
        .map_err(|error| CliError::Usage(error.to_string()))?;
    args.site.apply(args.site.agent_settings()?.as_ref(), &mut choices.site)?;
    choices.site.warn_of_unused_proxy();
    checks::agent_settings(&choices, &facts)?;
    let plan = Plan::new(&choices, earlier.as_ref(), &facts, &read)?;
    let problems = checks::problems(&choices, &facts, &plan).await;
    if args.dry_run {
        problems.iter().map(String::as_str).for_each(output::warning);
        output::warning(checks::unsupported().unwrap_or_default());
        return output::text(&report::dry_run(&choices, &facts, &plan));
    }
    if !problems.is_empty() {
        return Err(anyhow!(problems.join("\n")).into());
    }
    checks::proxy(&choices, earlier.as_ref()).await?;
    let token = match args.join_token.source() {
        Some(TokenSource::Text(token)) => Some(token),
        Some(TokenSource::File(path)) => Some(read_token(&path)?),
        _ => None,
    };
    if let Some(token) = &token {
        credentials::check_same_cluster(&choices, token)?;
    }
    let mut interrupt = Interrupt::listen()?;
    tokio::select! {
        biased;
        _ = interrupt.received() => Err(anyhow!("interrupted; repeat this command to finish the setup").into()),
        done = Box::pin(execute(choices, &facts, plan, token)) => output::text(&done?.join("\n\n")),
    }
}

/// Returns the paragraphs to print.
async fn execute(
    mut choices: Choices,
    facts: &Facts,
    plan: Plan,
    token: Option<String>,
) -> Result<Vec<String>, CliError> {
    let is_joining = token.is_some();
    checks::buckets(&choices, &plan).await?;
    install::record(&choices)?;
    credentials::enrol(&choices, token).await?;
    let mut text =
        vec![format!("{} at {} is ready as {}.", choices.name, choices.host, choices.role.description())];
    if choices.role == Role::Worker {
        install::services(&choices, facts, &plan).await?;
        sandboxes::start_agent(&choices, &plan).await?;
        sandboxes::test(&choices).await?;
        return Ok(text);
    }

    let issuer = Issuer::load()?;
    issuer.admin()?;
    let plan = start_control_node(&mut choices, facts, plan).await?;
    let admin = cluster::admin(choices.servers())?;
    let members = cluster::members(&admin, Some(choices.name.as_str())).await?;
    let advice = "it must have all objects of the previous store, the user sandkeeper must be able to write to it, and \
                  the leader must have the same --volume-store. `journalctl -u sandkeeper-server` has the reason";
    if let Err(error) = cluster::require_store(&admin, &choices, &plan, advice).await {
        if members.len() == 1 {
            // The leader checks again at its start, but otherwise only once a minute.
            systemd::require_restart(Service::SERVER)?;
            return Err(error.into());
        }
        output::warning(&error.to_string());
    }
    write_client_env(&Choices { members: members.clone(), ..choices.clone() }, &admin).await?;
    issuer.gateway(&choices, &admin).await?;
    systemd::start(Service::GATEWAY, plan.health(Service::GATEWAY)).await?;
    if choices.role == Role::First {
        issuer.agent()?;
        sandboxes::start_agent(&choices, &plan).await?;
    }
    systemd::run("systemctl", &["enable", "--now", REFRESH_TIMER]).await?;
    if choices.role.has_agent() {
        sandboxes::test(&choices).await?;
    }

    text.push(report::how_to_connect(&choices));
    if !is_joining {
        text.extend(invitations(&choices, &admin, &members).await?);
    }
    if members.len() == 2 {
        text.push("Add a third control node. A cluster of two stops if either fails.".to_owned());
    }
    if Path::new(PKI).exists() {
        text.push(format!(
            "Move {PKI} to a safe place off this machine. It has the root key and the key for secrets."
        ));
    }
    Ok(text)
}

/// Forms or joins the cluster. Returns the plan with the members' addresses.
async fn start_control_node(choices: &mut Choices, facts: &Facts, mut plan: Plan) -> Result<Plan, CliError> {
    if choices.role == Role::Node && choices.members.is_empty() {
        let admin = cluster::admin(choices.join.clone())?;
        let advice = format!("set --volume-store as on the other control nodes.\n{MOVE_STORE}");
        cluster::require_store(&admin, choices, &plan, &advice).await?;
        plan = record_members(choices, facts, &admin).await?;
    }
    install::services(choices, facts, &plan).await?;
    systemd::start(Service::SERVER, plan.health(Service::SERVER)).await?;
    if choices.members.is_empty() {
        let admin = cluster::admin(choices.servers())?;
        plan = record_members(choices, facts, &admin).await?;
        // This only replaces `bootstrap_expect`, which needs no restart.
        plan.files.iter().try_for_each(install::file)?;
    }
    Ok(plan)
}

async fn record_members(choices: &mut Choices, facts: &Facts, admin: &Client) -> anyhow::Result<Plan> {
    choices.members = cluster::members(admin, None).await?;
    install::record(choices)?;
    Plan::new(choices, Some(&*choices), facts, &read)
}

async fn write_client_env(choices: &Choices, admin: &Client) -> Result<(), CliError> {
    let request = v1::CreateTokenRequest {
        name: format!("api-key-{}", choices.name),
        role: v1::Role::User.into(),
        namespace: "default".to_owned(),
        grants: credentials::token_grants(admin).await?,
        ..Default::default()
    };
    let api_key = kept_token(admin, Path::new(ADMIN), API_KEY, request).await?;
    Ok(install::file(&File::new(CLIENT_ENV, &report::client_env(choices, api_key.trim()), None, &read)?)?)
}

/// Creates join tokens, and returns the paragraphs with their commands.
async fn invitations(
    choices: &Choices,
    admin: &Client,
    members: &[(String, String)],
) -> Result<[String; 3], CliError> {
    let token = cluster::join_token(admin, v1::Role::JoinAgent, WORKERS).await?;
    let workers = format!(
        "To add up to {WORKERS} workers, run on each as root:\n{}",
        report::join_command(members, "agent", &token)
    );
    let nodes = if choices.has_shared_store() {
        let (token, source) = match CONTROL_NODES.saturating_sub(members.len()) {
            0 => ("TOKEN".to_owned(), "\nand a token from `sandkeeper token join --role node`"),
            missing => (cluster::join_token(admin, v1::Role::JoinNode, missing).await?, ""),
        };
        format!(
            "To add a control node, run there as root, with the store's credentials in the environment{source}:\n{}{}",
            report::join_command(members, "node", &token),
            report::shared_flags(choices)
        )
    } else {
        MOVE_STORE.to_owned()
    };
    Ok([
        workers,
        nodes,
        "Keep join tokens secret. They expire in an hour, and `sandkeeper setup` prints new ones.".to_owned(),
    ])
}
