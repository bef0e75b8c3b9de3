//! `setup --leave` on a machine that works, and `setup --remove` for dead ones. Each step can be repeated.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{note, warning};
use sandkeeper_client::{Client, Code, v1};
use tokio::time::sleep;

use crate::args::RemovalArgs;
use crate::choices::{Choices, Role};
use crate::credentials::{Issuer, gateway_token};
use crate::departure::{Departure, what_is_left};
use crate::kept_token::revoke_if_there;
use crate::layout::{
    ADMIN, AGENT_DATA, CLIENT_ENV, DRAIN_UNIT, GATEWAY, NODE_DATA, NODE_TLS, PKI, RECORD, REFRESH_TIMER,
    SITE_RECORD, STORE_ENV, Service,
};
use crate::{cluster, install, invitations, report, systemd};

/// How long `--leave` waits for sandboxes to end or move.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(10);
/// How long `--remove` waits for an agent that has just died to become LOST.
const LOSS_TIMEOUT: Duration = Duration::from_secs(20);

/// Takes this machine out of its cluster. Returns the paragraphs to print.
pub async fn leave(earlier: Option<Choices>, args: &RemovalArgs) -> Result<Vec<String>, CliError> {
    let mut choices = earlier.context("this machine is in no cluster that `sandkeeper setup` has set up")?;
    if !choices.has_left {
        withdraw(&mut choices, args).await?;
        choices.has_left = true;
        install::record(&choices)?;
    }
    let mut text = Vec::new();
    // A later setup would give a new cluster the same CA.
    if Path::new(PKI).exists() {
        let archive = install::new_archive("saved-keys")?;
        install::set_aside(Path::new(PKI), &archive).await?;
        text.push(format!(
            "The cluster's root key is now in {}. Move it to a safe place.",
            archive.display()
        ));
    }
    let archive = install::new_archive("left")?;
    let settings = choices.role.services().iter().map(|service| service.settings);
    let rest = [ADMIN, GATEWAY, CLIENT_ENV, STORE_ENV, AGENT_DATA, NODE_DATA, NODE_TLS, SITE_RECORD, RECORD];
    for path in settings.chain(rest) {
        install::set_aside(Path::new(path), &archive).await?;
    }
    let keys = if choices.role == Role::Worker {
        ""
    } else {
        " It has keys of the cluster and the store, so delete it soon."
    };
    text.insert(
        0,
        format!("{} has left the cluster. Its data is in {}.{keys}", choices.name, archive.display()),
    );
    Ok(text)
}

/// Takes the machine's agent and control node out of the cluster, and turns its services off.
async fn withdraw(choices: &mut Choices, args: &RemovalArgs) -> Result<(), CliError> {
    let others = if choices.role == Role::Worker { None } else { Some(other_nodes(choices).await?) };
    if choices.role.has_agent()
        && let Some(departure) = Departure::of_installed_agent()?
    {
        let was_stopped = !systemd::is_active(Service::AGENT).await;
        match retire_agent(&departure, args.terminate).await {
            // An interrupted run has revoked the certificate.
            Err(CliError::Client(error)) if was_stopped && error.code() == Some(Code::Unauthenticated) => {
                warning(&format!(
                    "the cluster no longer accepts this agent; if it still lists it, run `sandkeeper setup --remove {}` on \
                 another control node",
                    choices.name
                ))
            }
            retired => retired?,
        }
    }
    if let Some(admin) = &others {
        systemd::run("systemctl", &["disable", "--now", REFRESH_TIMER]).await?;
        systemd::stop(Service::GATEWAY).await?;
        remove_member(admin, &choices.name).await?;
        systemd::stop(Service::SERVER).await?;
        revoke_control_node(admin, &choices.name).await?;
    }
    let services = choices.role.services().iter().map(|service| service.name);
    for unit in services.chain(choices.ephemeral.then_some(DRAIN_UNIT)) {
        systemd::run("systemctl", &["disable", unit]).await?;
    }
    Ok(())
}

/// A client of the other control nodes. Fails unless they have a quorum without this one.
async fn other_nodes(choices: &mut Choices) -> Result<Client, CliError> {
    // An interrupted run may have revoked the previous certificate.
    Issuer::load()?.admin()?;
    let admin = cluster::admin(choices.servers())?;
    let mut others = admin.list_members(v1::ReadOptions::default()).await?.members;
    others.retain(|member| member.name != choices.name && member.role() == v1::MemberRole::Voter);
    if others.is_empty() {
        return Err(
            anyhow!("{} is the cluster's only control node; add another one first", choices.name).into()
        );
    }
    let responders = cluster::survey(&admin, others.iter().map(|member| &member.api_address)).await;
    if responders.len() <= others.len() / 2 {
        return Err(anyhow!(
            "only {} of the {} other control nodes respond, so the cluster would lose its quorum; start the missing \
             ones, or remove them with `sandkeeper setup --remove NAME`",
            responders.len(),
            others.len()
        )
        .into());
    }
    // A repeat needs these addresses once this node is gone.
    choices.members = cluster::members(&admin, None).await?;
    install::record(choices)?;
    cluster::admin(responders.into_iter().map(|node| node.address).collect())
}

async fn retire_agent(departure: &Departure, terminate: bool) -> Result<(), CliError> {
    if let Some(agent) = departure.drain(terminate.then_some(Duration::ZERO), DRAIN_TIMEOUT).await? {
        return Err(anyhow!(
            "{} after 10 minutes, and keeps draining; repeat this command, add --terminate to end the sandboxes, or \
             cancel with `sandkeeper agents uncordon {}`",
            what_is_left(&agent),
            agent.agent_id
        )
        .into());
    }
    systemd::stop(Service::AGENT).await?;
    departure.leave().await
}

async fn remove_member(admin: &Client, name: &str) -> Result<(), CliError> {
    if admin.list_members(v1::ReadOptions::default()).await?.members.iter().any(|member| member.name == name)
    {
        note(format!("Removing the control node {name}"));
        admin.remove_member(name).await?;
    }
    Ok(())
}

/// Revokes what setup has issued to a control node for its own use. The admin comes last, because it may be the caller.
async fn revoke_control_node(admin: &Client, name: &str) -> Result<(), CliError> {
    note(format!(
        "Revoking the token {}, and the certificates node/{name} and admin/{name}",
        gateway_token(name)
    ));
    admin.revoke_certificates(format!("node/{name}")).await?;
    revoke_if_there(admin, &gateway_token(name)).await?;
    admin.revoke_certificates(format!("admin/{name}")).await?;
    Ok(())
}

/// A machine that `--remove` names, as the cluster knows it.
struct DeadMachine<'a> {
    name: &'a str,
    agent: Option<v1::Agent>,
    is_control_node: bool,
}

/// Removes dead machines. Returns the paragraphs to print.
pub async fn remove(earlier: Option<Choices>, args: &RemovalArgs) -> Result<Vec<String>, CliError> {
    let choices = earlier.filter(|choices| !choices.members.is_empty());
    let choices = choices.context("--remove needs a control node that `sandkeeper setup` has set up")?;
    let admin = cluster::admin(choices.servers())?;
    let mut machines = Vec::new();
    for name in &args.remove {
        machines.push(find_dead(&admin, name).await?);
    }
    for DeadMachine { name, agent, is_control_node } in machines {
        if let Some(agent) = &agent {
            remove_agent(&admin, agent, args).await?;
        } else {
            // The cluster forgets an empty agent after a day, but its certificate is still valid.
            admin.revoke_certificates(format!("agent/{name}")).await?;
        }
        if is_control_node {
            remove_member(&admin, name).await?;
            revoke_control_node(&admin, name).await?;
        }
    }
    let mut text = vec![format!("Removed {}. No API key was revoked.", args.remove.join(", "))];
    text.extend(invitations::create(&choices, &admin, &cluster::members(&admin, None).await?).await?);
    text.extend(cluster::is_unconfirmed(&admin).await?.then(|| report::CONFIRM.to_owned()));
    Ok(text)
}

/// Removes a LOST agent, and revokes its certificate.
pub async fn remove_agent(admin: &Client, agent: &v1::Agent, args: &RemovalArgs) -> Result<(), CliError> {
    let name = &agent.agent_id;
    note(format!("Removing the agent {name}"));
    // A repeat needs the agent's record, so the revocation comes first. If a flag is missing, the cluster explains that.
    let is_released = args.fenced || agent.allocated.unwrap_or_default().slots == 0;
    if is_released && (args.discard_volumes || agent.pinned_volumes + agent.pinned_layers == 0) {
        admin.revoke_certificates(format!("agent/{name}")).await?;
    }
    let request = v1::RemoveAgentRequest {
        agent_id: name.to_owned(),
        fenced: args.fenced,
        discard_volumes: args.discard_volumes,
        ..Default::default()
    };
    admin.remove_agent(request).await?;
    Ok(())
}

/// Fails if the cluster has never known the machine, or if it still responds.
async fn find_dead<'a>(admin: &Client, name: &'a str) -> Result<DeadMachine<'a>, CliError> {
    let read = v1::ReadOptions::default;
    let alive =
        || anyhow!("{name} still responds; run `sandkeeper setup --leave` there, or shut it down first");
    let member = admin.list_members(read()).await?.members.into_iter().find(|member| member.name == name);
    if let Some(member) = &member {
        let responders = cluster::survey(admin, [&member.api_address]).await;
        if responders.iter().any(|node| node.status.node_id == member.node_id) {
            return Err(alive().into());
        }
    }
    let began = Instant::now();
    let mut agent = cluster::agent(admin, name).await?;
    while agent.as_ref().is_some_and(|agent| agent.status() == v1::AgentStatus::Ready) {
        if began.elapsed() > LOSS_TIMEOUT {
            return Err(alive().into());
        }
        sleep(systemd::POLL_INTERVAL).await;
        agent = cluster::agent(admin, name).await?;
    }
    // After a recovery or an interrupt, only its credentials show that it was a control node.
    let revoked = admin.list_revocations(read()).await?.revocations;
    let was = |kind: &str| revoked.iter().any(|revocation| revocation.identity == format!("{kind}/{name}"));
    let has_token =
        admin.list_tokens(read()).await?.tokens.iter().any(|token| token.name == gateway_token(name));
    let is_control_node = member.is_some() || has_token || was("node");
    if !is_control_node && agent.is_none() && !was("agent") {
        return Err(anyhow!(
            "the cluster has no machine {name}; see `sandkeeper cluster members` and `agents list`"
        )
        .into());
    }
    Ok(DeadMachine { name, agent, is_control_node })
}
