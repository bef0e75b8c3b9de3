//! `sandkeeper agents drain`.

use std::time::Duration;

use clap::Args;
use sandkeeper_client::{Client, v1};
use tokio::time::{Instant, sleep};

use super::durations::proto_duration;
use super::{agent_view, target};
use crate::context::Context;
use crate::error::CliError;
use crate::human;
use crate::output::note;

/// The interval between checks of the agent.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a sandbox that is stopped at the deadline may take to be gone, beyond its grace period.
const END_TIME: Duration = Duration::from_mins(1);
/// The most remaining sandboxes that a progress report names.
const NAMED: usize = 5;

/// The arguments of `agents drain`.
#[derive(Args, Debug)]
pub struct DrainArgs {
    /// Agent ID
    agent_id: String,
    /// Stop the sandboxes that remain at the deadline, or immediately if --deadline is not set
    #[arg(long)]
    terminate: bool,
    /// Return without waiting; `agents list` shows DRAINED once the agent is empty
    #[arg(long)]
    no_wait: bool,
    /// Reason to record, shown by `agents get`
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Idempotency key: repeating a request with the same ID has no further effect [default: generated]
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    request_id: String,
}

/// Drains the agent, and waits until nothing is left on it.
pub async fn run(args: DrainArgs, context: &Context) -> Result<(), CliError> {
    let DrainArgs { agent_id, terminate, no_wait, reason, request_id } = args;
    let deadline = context.chosen_deadline().or(terminate.then_some(Duration::ZERO));
    let began = Instant::now();
    let client = context.default_client();
    let wire = deadline.map(|deadline| proto_duration("--deadline", deadline)).transpose()?;
    let request = v1::DrainAgentRequest { request_id, agent_id, reason, deadline: wire, terminate };
    let mut answer = client.drain_agent(request).await?;
    let left = match answer.agent.take() {
        Some(agent) if !no_wait => {
            let timeout = match deadline {
                Some(deadline) if terminate => {
                    let here = on_agent(&client, &agent.agent_id).await?;
                    Some(deadline + END_TIME + here.iter().map(target::grace).max().unwrap_or_default())
                }
                deadline => deadline,
            };
            let (agent, left) = wait(&client, agent, timeout.map(|timeout| began + timeout)).await?;
            answer.agent = Some(agent);
            left
        }
        agent => {
            answer.agent = agent;
            0
        }
    };
    context.output.response(&answer, |answer| agent_view::rows(answer.agent.as_slice()))?;
    if left == 0 {
        return Ok(());
    }
    let id = answer.agent.map(|agent| agent.agent_id).unwrap_or_default();
    note(format!(
        "error: {} left on {id} at the deadline. The drain continues: run `agents drain {id}` to keep waiting, \
         add --terminate to stop the remaining sandboxes, or run `agents uncordon {id}` to cancel the drain.",
        sandboxes_are(left)
    ));
    Err(CliError::Shown)
}

/// Polls the agent until it is empty or `until` passes. Returns the agent and its number of remaining sandboxes.
async fn wait(
    client: &Client,
    mut agent: v1::Agent,
    until: Option<Instant>,
) -> Result<(v1::Agent, u64), CliError> {
    let mut told = String::new();
    loop {
        let left = agent.allocated.unwrap_or_default().slots;
        if left == 0 {
            return Ok((agent, 0));
        }
        if agent.drain.is_none() {
            return Err(CliError::Failed(anyhow::anyhow!(
                "the drain of {} was cancelled by another request; {} still on it",
                agent.agent_id,
                sandboxes_are(left)
            )));
        }
        let progress = progress(&agent, left, &on_agent(client, &agent.agent_id).await?);
        if progress != told {
            note(&progress);
            told = progress;
        }
        if until.is_some_and(|until| until <= Instant::now()) {
            return Ok((agent, left));
        }
        sleep(POLL_INTERVAL).await;
        let found = client.get_agent(agent.agent_id.clone(), v1::ReadOptions::default()).await?;
        agent = found.agent.unwrap_or_default();
    }
}

/// The first sandboxes whose current generation is the agent's.
async fn on_agent(client: &Client, agent_id: &str) -> Result<Vec<v1::Sandbox>, CliError> {
    use v1::Phase::{Allocated, Lost, Running, Terminating};
    let request = v1::ListSandboxesRequest {
        agent_id: agent_id.to_owned(),
        phases: [Allocated, Running, Terminating, Lost].map(Into::into).to_vec(),
        ..v1::ListSandboxesRequest::default()
    };
    Ok(client.list(request).await?.sandboxes)
}

/// A progress report: `agent-1: 5 sandboxes are left, 2 stopping: default/web (RUNNING), …`
fn progress(agent: &v1::Agent, left: u64, here: &[v1::Sandbox]) -> String {
    let stays = |sandbox: &&v1::Sandbox| sandbox.phase() != v1::Phase::Terminating;
    let staying: Vec<_> = here.iter().filter(stays).collect();
    let one = |sandbox: &&v1::Sandbox| {
        let waits = sandbox.failure_policy() == v1::FailurePolicy::AutoRecreate;
        let waits = if waits { ", waiting for capacity elsewhere" } else { "" };
        format!("{}/{} ({}{waits})", sandbox.namespace, sandbox.name, human::phase(sandbox))
    };
    let mut names: Vec<_> = staying.iter().take(NAMED).map(one).collect();
    if staying.len() > NAMED {
        names.push("…".to_owned());
    }
    // A sandbox that has moved, or is terminating, holds its slot until it is confirmed gone.
    let leaving = left.saturating_sub(staying.len() as u64);
    let leaving = if leaving > 0 { format!(", {leaving} stopping") } else { String::new() };
    let names = if names.is_empty() { String::new() } else { format!(": {}", names.join(", ")) };
    format!("{}: {} left{leaving}{names}", agent.agent_id, sandboxes_are(left))
}

fn sandboxes_are(count: u64) -> String {
    if count == 1 { "1 sandbox is".to_owned() } else { format!("{count} sandboxes are") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_says_what_is_left() {
        let sandbox = |name: &str, phase: v1::Phase, policy: v1::FailurePolicy| v1::Sandbox {
            namespace: "default".into(),
            name: name.into(),
            phase: phase.into(),
            failure_policy: policy.into(),
            ..Default::default()
        };
        let agent = v1::Agent { agent_id: "agent-1".into(), ..Default::default() };
        let manual = v1::FailurePolicy::Manual;
        let ends = sandbox("ends", v1::Phase::Terminating, manual);
        let web = sandbox("web", v1::Phase::Running, manual);
        let moves = sandbox("db", v1::Phase::Running, v1::FailurePolicy::AutoRecreate);
        assert_eq!(
            progress(&agent, 4, &[ends.clone(), web.clone(), moves]),
            "agent-1: 4 sandboxes are left, 2 stopping: default/web (RUNNING), default/db (RUNNING, waiting for \
             capacity elsewhere)"
        );
        assert_eq!(progress(&agent, 1, &[ends]), "agent-1: 1 sandbox is left, 1 stopping");
        assert!(progress(&agent, 6, &vec![web; 6]).ends_with(", …"));
    }
}
