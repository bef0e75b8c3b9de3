//! `sandkeeper agents drain`.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::agents::agent_is_empty;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::{Client, v1};
use tokio::time::{Instant, sleep};

use super::agent_view;
use crate::target;

/// The interval between checks of the agent.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a sandbox that is stopped at the deadline may take to be gone, beyond its grace period.
const EXIT_TIMEOUT: Duration = Duration::from_mins(1);
/// The most remaining sandboxes that a progress report names.
const MAX_NAMED: usize = 5;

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
    let wire_deadline = deadline.map(|deadline| proto_duration("--deadline", deadline)).transpose()?;
    // If the agent cannot be read, the drain request reports why.
    let v1::GetAgentResponse { header, agent } =
        client.get_agent(agent_id.clone(), v1::ReadOptions::default()).await.unwrap_or_default();
    let before = agent.as_ref().and_then(|agent| agent.drain);
    // A leader of release 0.1.0 would erase the deadline.
    let mut response = if before.is_some() && deadline.is_none() && reason.is_empty() && request_id.is_empty()
    {
        v1::DrainAgentResponse { header, agent }
    } else {
        client
            .drain_agent(v1::DrainAgentRequest {
                request_id,
                agent_id,
                reason,
                deadline: wire_deadline,
                terminate,
            })
            .await?
    };
    if let Some(before) = before.filter(|before| before.deadline != 0) {
        let is_kept = response.agent.as_ref().is_some_and(|agent| agent.drain == Some(before));
        let effect = if is_kept { "Joining" } else { "warning: this replaces the deadline of" };
        note(format!("{effect} the drain in progress ({}).", agent_view::describe_drain(&before)));
    }
    let mut is_done = true;
    if !no_wait && let Some(agent) = response.agent.clone() {
        let timeout = match deadline {
            // The sandboxes that are stopped at the deadline need time to exit.
            Some(deadline) if terminate => {
                let sandboxes = on_agent(&client, &agent.agent_id).await?;
                Some(deadline + EXIT_TIMEOUT + sandboxes.iter().map(target::grace).max().unwrap_or_default())
            }
            deadline => deadline,
        };
        let agent = wait(&client, agent, timeout.map(|timeout| began + timeout)).await?;
        is_done = agent_is_empty(&agent);
        response.agent = Some(agent);
    }
    context.output.response(&response, |response| agent_view::rows(response.agent.as_slice()))?;
    if is_done {
        return Ok(());
    }
    let agent = response.agent.unwrap_or_default();
    let id = &agent.agent_id;
    let left = agent.allocated.unwrap_or_default().slots;
    if left == 0 && agent.pinned_volumes == 0 {
        note(format!(
            "error: {}. The drain continues: run `agents drain {id}` to keep waiting.",
            layer_progress(&agent)
        ));
        return Err(CliError::Shown);
    }
    if left == 0 {
        note(format!(
            "error: {} still pinned to {id}. The drain continues: run `agents drain {id}` to keep waiting, or see \
             `volume list -A --agent {id}`.",
            volumes_are(agent.pinned_volumes)
        ));
        return Err(CliError::Shown);
    }
    note(format!(
        "error: {} left on {id} at the deadline. The drain continues: run `agents drain {id}` to keep waiting, \
         add --terminate to stop the remaining sandboxes, or run `agents uncordon {id}` to cancel the drain.",
        sandboxes_are(left)
    ));
    Err(CliError::Shown)
}

/// Polls the agent until it is empty or `until` passes.
async fn wait(client: &Client, mut agent: v1::Agent, until: Option<Instant>) -> Result<v1::Agent, CliError> {
    let mut reported = String::new();
    loop {
        let left = agent.allocated.unwrap_or_default().slots;
        if agent_is_empty(&agent) {
            return Ok(agent);
        }
        if agent.drain.is_none() {
            return Err(CliError::Failed(anyhow::anyhow!(
                "the drain of {} was cancelled by another request; {} still on it",
                agent.agent_id,
                if left == 0 { volumes_are(agent.pinned_volumes) } else { sandboxes_are(left) }
            )));
        }
        let progress = if left == 0 && agent.pinned_volumes == 0 {
            layer_progress(&agent)
        } else if left == 0 {
            volume_progress(&agent, &pinned_to(client, &agent.agent_id).await?)
        } else {
            let sandboxes = on_agent(client, &agent.agent_id).await?;
            progress(&agent, left, &sandboxes, store_obstacle(client, &agent, &sandboxes).await?.as_ref())
        };
        if progress != reported {
            note(&progress);
            reported = progress;
        }
        if until.is_some_and(|until| until <= Instant::now()) {
            return Ok(agent);
        }
        sleep(POLL_INTERVAL).await;
        let found = client.get_agent(agent.agent_id.clone(), v1::ReadOptions::default()).await?;
        agent = found.agent.unwrap_or_default();
    }
}

/// The first sandboxes whose current generation is the agent's.
async fn on_agent(client: &Client, agent_id: &str) -> Result<Vec<v1::Sandbox>, CliError> {
    use v1::Phase::{Allocated, Lost, Running, Suspended, Terminating};
    let request = |phases: &[v1::Phase]| v1::ListSandboxesRequest {
        agent_id: agent_id.to_owned(),
        phases: phases.iter().copied().map(Into::into).collect(),
        ..v1::ListSandboxesRequest::default()
    };
    let listed = match client.list(request(&[Allocated, Running, Terminating, Lost, Suspended])).await {
        // An older node rejects SUSPENDED. Its cluster has no suspended sandboxes.
        Err(error) if error.code() == Some(sandkeeper_client::Code::InvalidArgument) => {
            client.list(request(&[Allocated, Running, Terminating, Lost])).await
        }
        listed => listed,
    };
    Ok(listed?.sandboxes)
}

async fn pinned_to(client: &Client, agent_id: &str) -> Result<Vec<v1::Volume>, CliError> {
    let request =
        v1::ListVolumesRequest { agent_id: agent_id.to_owned(), ..v1::ListVolumesRequest::default() };
    Ok(client.list_volumes(request).await?.volumes)
}

/// Why sandboxes with volumes cannot move, whatever the capacity.
enum StoreObstacle {
    NoStore,
    /// With the leader's explanation for one of the sandboxes.
    Unavailable(String),
}

async fn store_obstacle(
    client: &Client,
    agent: &v1::Agent,
    sandboxes: &[v1::Sandbox],
) -> Result<Option<StoreObstacle>, CliError> {
    if agent.pinned_volumes == 0 {
        return Ok(None);
    }
    if pinned_to(client, &agent.agent_id).await?.iter().any(|volume| !volume.has_store) {
        return Ok(Some(StoreObstacle::NoStore));
    }
    let runs = |sandbox: &v1::Sandbox| sandbox.phase() == v1::Phase::Running && !sandbox.volumes.is_empty();
    let Some(sandbox) = sandboxes.iter().find(|sandbox| runs(sandbox)) else { return Ok(None) };
    let target = v1::SandboxRef { sandbox_id: sandbox.sandbox_id.clone(), ..v1::SandboxRef::default() };
    // The explanation only adds to the report, so the wait continues without it.
    let explained = client.explain(target).await.unwrap_or_default();
    // A running sandbox gets advice only if the store keeps it from moving.
    let is_blocked = explained.sandbox.as_ref().is_some_and(runs) && !explained.advice.is_empty();
    Ok(is_blocked.then(|| {
        StoreObstacle::Unavailable(format!("{}/{}: {}", sandbox.namespace, sandbox.name, explained.summary))
    }))
}

/// A progress report once only volumes are left: `agent-1: 1 volume is pinned: default/data (uploading, 40%)`
fn volume_progress(agent: &v1::Agent, pinned: &[v1::Volume]) -> String {
    let describe = |volume: &v1::Volume| {
        let why = match &volume.transfer {
            _ if !volume.has_store => "cannot move without a volume store".to_owned(),
            _ if agent.status() == v1::AgentStatus::Lost => "the agent is lost".to_owned(),
            Some(transfer) if !transfer.error.is_empty() => {
                format!("retrying the upload: {}", transfer.error)
            }
            // Steps of 10% keep the number of reports small.
            Some(transfer) => {
                format!("uploading, {}%", transfer.done_bytes * 10 / transfer.total_bytes.max(1) * 10)
            }
            None => "waiting for its final checkpoint".to_owned(),
        };
        format!("{}/{} ({why})", volume.namespace, volume.name)
    };
    format!(
        "{}: {} pinned{}",
        agent.agent_id,
        volumes_are(agent.pinned_volumes),
        first_names(pinned.iter().map(describe))
    )
}

/// A progress report once only the files of stopped containers are left.
fn layer_progress(agent: &v1::Agent) -> String {
    let containers = human::count(agent.pinned_layers as usize, "container");
    format!(
        "{}: copying the files of {containers}, which needs a volume store and storage quota",
        agent.agent_id
    )
}

/// `: a, b, …`, or nothing if there are no names.
fn first_names(mut names: impl Iterator<Item = String>) -> String {
    let mut shown: Vec<_> = names.by_ref().take(MAX_NAMED).collect();
    shown.extend(names.next().map(|_| "…".to_owned()));
    if shown.is_empty() { String::new() } else { format!(": {}", shown.join(", ")) }
}

/// A progress report: `agent-1: 5 sandboxes are left, 2 stopping: default/web (RUNNING), …`
fn progress(
    agent: &v1::Agent,
    left: u64,
    sandboxes: &[v1::Sandbox],
    obstacle: Option<&StoreObstacle>,
) -> String {
    let stays = |sandbox: &&v1::Sandbox| sandbox.phase() != v1::Phase::Terminating;
    let staying: Vec<_> = sandboxes.iter().filter(stays).collect();
    let describe = |sandbox: &&v1::Sandbox| {
        let has_volumes = !sandbox.volumes.is_empty();
        let moves = has_volumes || sandbox.failure_policy() == v1::FailurePolicy::AutoRecreate;
        let needs_copy = sandbox.suspension() == v1::Suspension::Frozen
            && !sandbox.image.is_empty()
            && !sandbox
                .volumes
                .iter()
                .any(|mount| matches!(mount.kind(), v1::VolumeKind::Disk | v1::VolumeKind::Machine));
        let waits = match obstacle.filter(|_| has_volumes) {
            Some(StoreObstacle::NoStore) => ", cannot move without a volume store",
            Some(StoreObstacle::Unavailable(_)) => ", waiting for the volume store",
            None if needs_copy && moves => {
                ", waiting for capacity or a copy of its files; try `stop --keep-files`"
            }
            None if needs_copy => "; `stop --keep-files` moves its files away",
            None if moves => ", waiting for capacity elsewhere",
            None => "",
        };
        format!("{}/{} ({}{waits})", sandbox.namespace, sandbox.name, human::phase(sandbox))
    };
    let names = first_names(staying.iter().map(describe));
    // A sandbox that has moved, or is terminating, holds its slot until it is confirmed gone.
    let leaving = left.saturating_sub(staying.len() as u64);
    let leaving = if leaving > 0 { format!(", {leaving} stopping") } else { String::new() };
    let why = match obstacle {
        Some(StoreObstacle::Unavailable(explanation)) => format!("\n  {explanation}"),
        _ => String::new(),
    };
    format!("{}: {} left{leaving}{names}{why}", agent.agent_id, sandboxes_are(left))
}

fn sandboxes_are(count: u64) -> String {
    if count == 1 { "1 sandbox is".to_owned() } else { format!("{count} sandboxes are") }
}

fn volumes_are(count: u64) -> String {
    if count == 1 { "1 volume is".to_owned() } else { format!("{count} volumes are") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_reports_why_volumes_are_still_pinned() {
        let agent = v1::Agent { agent_id: "agent-1".into(), pinned_volumes: 2, ..Default::default() };
        let local = v1::Volume { namespace: "default".into(), name: "data".into(), ..Default::default() };
        let transfer = Some(v1::Transfer { done_bytes: 47, total_bytes: 100, ..Default::default() });
        assert_eq!(
            volume_progress(&agent, &[v1::Volume { has_store: true, transfer, ..local.clone() }, local]),
            "agent-1: 2 volumes are pinned: default/data (uploading, 40%), default/data (cannot move without a volume \
             store)"
        );
    }

    #[test]
    fn progress_reports_the_remaining_sandboxes() {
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
            progress(&agent, 4, &[ends.clone(), web.clone(), moves], None),
            "agent-1: 4 sandboxes are left, 2 stopping: default/web (RUNNING), default/db (RUNNING, waiting for \
             capacity elsewhere)"
        );
        assert_eq!(progress(&agent, 1, &[ends], None), "agent-1: 1 sandbox is left, 1 stopping");
        let home = v1::Sandbox { volumes: vec![v1::VolumeMount::default()], ..web.clone() };
        assert!(
            progress(&agent, 1, &[home], Some(&StoreObstacle::NoStore))
                .ends_with("(RUNNING, cannot move without a volume store)")
        );
        assert!(progress(&agent, 6, &vec![web; 6], None).ends_with(", …"));
    }
}
