//! `sandkeeper suspend` and `sandkeeper resume`.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, with_progress};
use sandkeeper_client::v1::{self, Phase, Suspension};
use tokio::time::{Instant, sleep};

use super::targets::Targets;
use super::wait;
use crate::support::version_check::explain_no_suspend;
use crate::target::{ChangeArgs, by_id};

/// The interval between queries while a sandbox is being saved.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Freeze running sandboxes, or save them to their volumes
///
/// A SUSPENDED sandbox uses no CPU time. It keeps its memory, files, slot and ports, and continues where it was when
/// you run `sandkeeper resume`. It still expires, and it can be stopped, reset or terminated. Suspending a sandbox that
/// is already suspended has no effect.
///
/// A container with --save-memory, or a virtual machine with volumes, is also saved. It then releases its slot and ports, and can be resumed on
/// another agent. The command waits until it is saved, and exits with 1 if that fails.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper suspend dev\n  sandkeeper suspend web db\n  \
    sandkeeper list --phase suspended")]
pub struct SuspendArgs {
    #[command(flatten)]
    targets: Targets,
    /// Exit with 1 if the agent does not confirm the change, which stays recorded
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Let suspended sandboxes continue
///
/// The processes continue where they were frozen, and the idle timeout starts again. Resuming a sandbox that is
/// already running has no effect. For a STOPPED sandbox, use `sandkeeper start`.
///
/// A saved sandbox is restored on any agent with the same kind of machine. The command waits until it is
/// running, and exits with 1 if that fails. `sandkeeper start --cold` boots it without its memory.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper resume dev\n  sandkeeper resume web db\n  \
    sandkeeper resume dev && sandkeeper exec -it dev -- sh")]
pub struct ResumeArgs {
    #[command(flatten)]
    targets: Targets,
    /// Queue a saved sandbox instead of failing when no agent has capacity
    #[arg(long)]
    wait_for_capacity: bool,
    /// Exit with 1 if the agent does not confirm the change, which stays recorded
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Suspends the sandboxes and prints them.
pub async fn suspend(
    SuspendArgs { targets, strict, guard }: &SuspendArgs,
    context: &Context,
) -> Result<(), CliError> {
    let suspend = async |target| -> Result<_, CliError> {
        let ChangeArgs { request_id, expected_revision } = guard.clone();
        let request = v1::SuspendSandboxRequest { request_id, r#ref: Some(target), expected_revision };
        let mut response = context
            .client
            .suspend(request)
            .await
            .map_err(|error| explain_no_suspend("suspend", error.into()))?;
        if let Some(saving) =
            response.sandbox.as_ref().filter(|sandbox| sandbox.suspension() == Suspension::Saving)
        {
            let v1::GetSandboxResponse { header, sandbox, .. } = until_saved(saving, context).await?;
            response = v1::SuspendSandboxResponse { header, sandbox, warning: String::new() };
        }
        warn_or_fail(&response.warning, *strict)?;
        Ok(response)
    };
    targets.change(guard, suspend, context).await?.print(|response| response.sandbox, context)
}

/// Resumes the sandboxes and prints them.
pub async fn resume(
    ResumeArgs { targets, wait_for_capacity, strict, guard }: &ResumeArgs,
    context: &Context,
) -> Result<(), CliError> {
    let resume = async |target| -> Result<_, CliError> {
        let ChangeArgs { request_id, expected_revision } = guard.clone();
        let request = v1::ResumeSandboxRequest {
            request_id,
            r#ref: Some(target),
            expected_revision,
            wait_for_capacity: *wait_for_capacity,
            queue_timeout: None,
        };
        let mut response = context
            .client
            .resume(request)
            .await
            .map_err(|error| explain_no_suspend("resume", error.into()))?;
        let is_starting = |sandbox: &&v1::Sandbox| {
            matches!(sandbox.phase(), Phase::Pending | Phase::Allocated)
                || sandbox.suspension() == Suspension::Saving
        };
        if let Some(starting) = response.sandbox.as_ref().filter(is_starting) {
            let v1::WaitSandboxResponse { header, sandbox } = until_restored(starting, context).await?;
            response = v1::ResumeSandboxResponse { header, sandbox, warning: String::new() };
        }
        warn_or_fail(&response.warning, *strict)?;
        Ok(response)
    };
    targets.change(guard, resume, context).await?.print(|response| response.sandbox, context)
}

fn warn_or_fail(warning: &str, strict: bool) -> Result<(), CliError> {
    if strict && !warning.is_empty() {
        return Err(CliError::Failed(anyhow!("{warning}")));
    }
    output::warning(warning);
    Ok(())
}

/// Waits until a save has succeeded or failed. The phase may be SUSPENDED both before and after, so this polls.
async fn after_save(saving: &v1::Sandbox, context: &Context) -> Result<v1::GetSandboxResponse, CliError> {
    let name = &saving.name;
    let limit = context.chosen_deadline().unwrap_or(wait::DEADLINE);
    let began = Instant::now();
    let poll = async {
        while began.elapsed() < limit {
            let found = context.client.get(by_id(saving), v1::ReadOptions::default()).await?;
            if found.sandbox.as_ref().is_none_or(|sandbox| sandbox.suspension() != Suspension::Saving) {
                return Ok(found);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(CliError::Failed(anyhow!(
            "timed out after {limit:?} while {name} is being saved; the save continues"
        )))
    };
    Box::pin(with_progress(&format!("saving {name}"), poll)).await
}

async fn until_saved(saving: &v1::Sandbox, context: &Context) -> Result<v1::GetSandboxResponse, CliError> {
    let found = after_save(saving, context).await?;
    let name = &saving.name;
    let sandbox = found.sandbox.clone().unwrap_or_default();
    Err(CliError::Failed(match sandbox.suspension() {
        Suspension::Saved => return Ok(found),
        Suspension::Frozen => {
            anyhow!("{name} is frozen on its agent and keeps its allocation: {}", sandbox.reason)
        }
        _ => anyhow!("the memory was not saved: {}", wait::phase_and_reason(name, &sandbox)),
    }))
}

async fn until_restored(
    starting: &v1::Sandbox,
    context: &Context,
) -> Result<v1::WaitSandboxResponse, CliError> {
    // A save cannot be cancelled. The sandbox is restored when it has ended.
    if starting.suspension() == Suspension::Saving {
        after_save(starting, context).await?;
    }
    let name = &starting.name;
    // The restore of a LOST sandbox completes when its agent returns.
    let dead_ends = [Phase::Failed, Phase::Gone];
    let settled =
        Box::pin(wait::until(name, by_id(starting), &[Phase::Running], &dead_ends, context)).await?;
    let sandbox = settled.sandbox.clone().unwrap_or_default();
    if sandbox.phase() == Phase::Running || sandbox.exit_code == Some(0) {
        return Ok(settled);
    }
    // If the memory is lost, the reason already says what to do.
    let advice = if sandbox.phase() == Phase::Failed && !sandbox.saved_on_machine.is_empty() {
        format!(
            "; `sandkeeper start {}` tries again, or discards the memory with --cold",
            context.naming(name)
        )
    } else {
        String::new()
    };
    Err(CliError::Failed(anyhow!("{}{advice}", wait::phase_and_reason(name, &sandbox))))
}
