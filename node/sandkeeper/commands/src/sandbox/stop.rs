//! `sandkeeper stop`.

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{note, with_progress};
use sandkeeper_client::{Code, v1};
use tokio::time::{Instant, sleep};

use super::discards;
use super::terminate::{self, Ended, Selection};
use crate::target;
use crate::volume::checkpoints::{self, Blocked, Obstacle, POLL_INTERVAL};
use crate::volume::transfers;

/// Stop sandboxes that have volumes, and terminate those that have none
///
/// A sandbox with a home, a disk or a named volume becomes STOPPED. It keeps its name, ID, specification and volumes,
/// and releases its slot, CPU, memory and ports. Files outside its volumes are lost, and so is the saved memory of a
/// suspended sandbox. Run `sandkeeper start` to start it again.
///
/// For a sandbox without volumes, this command is the same as `sandkeeper terminate`, unless you add --keep. One that
/// was created with --keep-files always stays, with all its files.
///
/// With --keep-files, a container gets all of its files back at its next start, on any agent. If it has neither a disk nor
/// --save-memory, it is frozen, its files are copied to the volume store, and it is then stopped. This also works after an exit.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper stop dev\n  sandkeeper stop dev --keep-files\n  sandkeeper stop dev db --wait\n  \
    sandkeeper stop dev --grace 0s"
)]
pub struct StopArgs {
    #[command(flatten)]
    selection: Selection,
    /// Wait until the sandboxes are gone, or stopped with their final checkpoints recorded. If a volume must stay
    /// pinned to its agent, print a warning and exit with 0
    #[arg(long)]
    wait: bool,
    /// With --wait: exit with 1 if the stop is not confirmed, a volume stays pinned, or a pin breaks during the wait
    #[arg(long, requires = "wait")]
    strict: bool,
    /// Also keep sandboxes without volumes, as STOPPED
    #[arg(long)]
    keep: bool,
    /// Keep all files of a container, also outside its volumes, or fail without stopping it. Implies --keep
    #[arg(long)]
    keep_files: bool,
}

/// Stops or terminates the sandboxes and prints them.
pub async fn run(args: &StopArgs, context: &Context) -> Result<(), CliError> {
    let selection = &args.selection;
    let wait = async |ended: &mut Ended| match ended.sandbox.as_ref().map(v1::Sandbox::phase) {
        Some(v1::Phase::Terminating | v1::Phase::Gone) => {
            if let Some(sandbox) = ended.sandbox.as_ref().filter(|own| args.strict && !own.volumes.is_empty())
            {
                return Err(CliError::Failed(anyhow!(
                    "{} was terminated before it could be stopped",
                    sandbox.name
                )));
            }
            terminate::until_gone(ended, selection, context).await
        }
        _ => until_checkpointed(ended, args, context).await,
    };
    let stop = async |target| stop(target, args, context).await;
    selection.for_each(stop, args.wait.then_some(wait), context).await
}

/// Stops or terminates one sandbox.
async fn stop(
    target: v1::SandboxRef,
    StopArgs { selection, keep, keep_files, .. }: &StopArgs,
    context: &Context,
) -> Result<Ended, CliError> {
    let client = &context.client;
    let before = match client.get(target.clone(), v1::ReadOptions::default()).await {
        Ok(found) => found.sandbox.unwrap_or_default(),
        // This may be the retry of a request that terminated the sandbox. The cluster then repeats its response.
        Err(error) if error.code() == Some(Code::NotFound) && selection.has_request_id() => {
            v1::Sandbox::default()
        }
        Err(error) => return Err(error.into()),
    };
    let is_stopped = matches!(before.phase(), v1::Phase::Stopping | v1::Phase::Stopped);
    let has_volumes = !before.volumes.is_empty() && before.phase() != v1::Phase::Terminating;
    let always_keeps_files =
        discards::always_keeps_files(&before) && before.phase() != v1::Phase::Terminating;
    let stays =
        has_volumes || always_keeps_files || *keep || *keep_files || (is_stopped && before.has_kept_files);
    let request = selection.request(target)?;
    let ended = if stays {
        let v1::TerminateSandboxRequest { request_id, r#ref, expected_revision, termination_grace, .. } =
            request;
        let request = v1::StopSandboxRequest {
            request_id,
            r#ref,
            expected_revision,
            termination_grace,
            keep_files: *keep_files,
        };
        let v1::StopSandboxResponse { header, sandbox } = if *keep_files {
            stop_keeping_files(request, &before, context).await?
        } else {
            client.stop(request).await?
        };
        Ended { header, sandbox }
    } else {
        // A sandbox with volumes may have taken the name since the lookup.
        client.terminate(v1::TerminateSandboxRequest { only_without_volumes: true, ..request }).await?
    };
    discards::note_memory(&before);
    if !keep_files && !always_keeps_files && !is_stopped {
        discards::note_files(&before, "; `stop --keep-files` keeps those of a container");
    }
    Ok(ended)
}

/// Stops a sandbox, and reports where its files are.
async fn stop_keeping_files(
    request: v1::StopSandboxRequest,
    before: &v1::Sandbox,
    context: &Context,
) -> Result<v1::StopSandboxResponse, CliError> {
    let name = &before.name;
    let client = &context.client;
    let client =
        context.chosen_deadline().map_or_else(|| client.clone(), |limit| client.with_upload_deadline(limit));
    let stopped =
        with_progress(&format!("keeping the files of {name}"), Box::pin(client.stop(request))).await;
    let after = match &stopped {
        Ok(response) => response.sandbox.clone(),
        Err(error) if error.refusal().is_some() && !error.may_have_taken_effect() => return Ok(stopped?),
        Err(_) => discards::before(target::by_id(before), context).await,
    };
    let agent = &before.agent_id;
    match after {
        None => note(format!(
            "If {name} is STOPPED, its files are kept. Otherwise they are still on agent {agent}."
        )),
        Some(after)
            if matches!(after.phase(), v1::Phase::Running | v1::Phase::Suspended | v1::Phase::Lost) =>
        {
            note(format!("{name} is {}, and its files are still on agent {agent}.", human::phase(&after)));
        }
        Some(after) if discards::has_root_on_volume(&after) => {
            note(format!("The files of {name} are on its volumes."))
        }
        Some(after)
            if after.has_kept_files
                && (before.phase() == v1::Phase::Failed || discards::always_keeps_files(&after)) =>
        {
            note(format!("The files of {name} are on agent {agent}, which copies them to the volume store."));
        }
        Some(after) if after.has_kept_files => note(format!("The files of {name} are in the volume store.")),
        Some(_) => {}
    }
    Ok(stopped?)
}

/// Waits until the sandbox is STOPPED and its volumes are unpinned, and warns about those that stay pinned.
async fn until_checkpointed(
    ended: &mut Ended,
    StopArgs { selection, strict, .. }: &StopArgs,
    context: &Context,
) -> Result<(), CliError> {
    let name = ended.sandbox.as_ref().map_or_default(|sandbox| sandbox.name.clone());
    let since = ended.header.as_ref().map_or(0, |header| header.revision);
    let what = format!("waiting until {name} is stopped");
    let sandbox = with_progress(&what, until_stopped(ended, selection, context)).await?;
    let volumes = transfers::refs(&sandbox, |_| true);
    let pinned = match sandbox.phase() {
        v1::Phase::Stopped => {
            // A volume that is attached again belongs to a later generation.
            let pending = |volume: &v1::Volume| volume.pinned && volume.attached_generation == 0;
            checkpoints::wait(&volumes, pending, context).await?
        }
        v1::Phase::Stopping => {
            note(format!("warning: {name} stays STOPPING until {} confirms the stop", sandbox.agent_id));
            let volumes = transfers::read(&context.default_client(), &volumes).await?;
            volumes
                .into_iter()
                .filter(|volume| volume.pinned)
                .map(|volume| Blocked { volume, obstacle: Obstacle::AgentLost })
                .collect()
        }
        _ => {
            note(format!(
                "warning: another request has changed {name}, which is now {}",
                human::phase(&sandbox)
            ));
            Vec::new()
        }
    };
    for Blocked { volume, obstacle } in &pinned {
        note(format!("warning: volume {} stays pinned to {}: {obstacle}", volume.name, volume.agent_id));
    }
    let broken = warn_of_broken_pins(&sandbox, since, context).await?;
    if *strict && (broken || !pinned.is_empty() || sandbox.phase() != v1::Phase::Stopped) {
        return Err(CliError::Failed(anyhow!(
            "{name} is not stopped with all of its final checkpoints recorded"
        )));
    }
    Ok(())
}

/// A broken pin also ends the wait, but without a final checkpoint. Returns whether there was one.
async fn warn_of_broken_pins(sandbox: &v1::Sandbox, since: u64, context: &Context) -> Result<bool, CliError> {
    let filter = v1::EventFilter {
        sandbox_id: sandbox.sandbox_id.clone(),
        types: vec![v1::EventType::VolumePinBroken.into()],
        ..v1::EventFilter::default()
    };
    let request = v1::ListEventsRequest { filter: Some(filter), ..v1::ListEventsRequest::default() };
    let mut events = context.default_client().events(request).await?.events;
    events.retain(|event| event.revision > since);
    for event in &events {
        note(format!("warning: no final checkpoint was recorded: {}", event.reason));
    }
    Ok(!events.is_empty())
}

/// Polls the sandbox until it is no longer STOPPING, or its agent is lost.
async fn until_stopped(
    ended: &mut Ended,
    selection: &Selection,
    context: &Context,
) -> Result<v1::Sandbox, CliError> {
    let client = context.default_client();
    let mut sandbox = ended.sandbox.clone().unwrap_or_default();
    let timeout = context.chosen_deadline().unwrap_or(selection.shutdown_timeout(&sandbox));
    let began = Instant::now();
    while sandbox.phase() == v1::Phase::Stopping && !checkpoints::is_lost(context, &sandbox.agent_id).await? {
        if began.elapsed() >= timeout {
            return Err(CliError::Failed(anyhow!(
                "{} is still STOPPING after {}; run `sandkeeper explain --id {}` for the reason, or raise --deadline",
                sandbox.name,
                human::duration(timeout),
                sandbox.sandbox_id
            )));
        }
        sleep(POLL_INTERVAL).await;
        let found = client.get(target::by_id(&sandbox), v1::ReadOptions::default()).await?;
        sandbox = found.sandbox.clone().unwrap_or_default();
        *ended = Ended { header: found.header, sandbox: found.sandbox };
    }
    Ok(sandbox)
}
