//! `sandkeeper suspend` and `sandkeeper resume`.

use clap::Args;
use sandkeeper_client::v1;

use super::target::ChangeArgs;
use super::targets::Targets;
use super::version_check::explain_no_suspend;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;

/// Freeze the processes of running sandboxes
///
/// A SUSPENDED sandbox uses no CPU time. It keeps its memory, files, slot and ports, and continues where it was when
/// you run `sandkeeper resume`. It still expires, and it can be stopped, reset or terminated. Suspending a sandbox that
/// is already suspended has no effect.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper suspend dev\n  sandkeeper suspend web db\n  \
    sandkeeper list --phase suspended")]
pub struct SuspendArgs {
    #[command(flatten)]
    targets: Targets,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Let suspended sandboxes continue
///
/// The processes continue where they were frozen, and the idle timeout starts again. Resuming a sandbox that is
/// already running has no effect. For a STOPPED sandbox, use `sandkeeper start`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper resume dev\n  sandkeeper resume web db\n  \
    sandkeeper resume dev && sandkeeper exec -it dev -- sh")]
pub struct ResumeArgs {
    #[command(flatten)]
    targets: Targets,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Suspends the sandboxes and prints them.
pub async fn suspend(
    SuspendArgs { targets, guard }: &SuspendArgs,
    context: &Context,
) -> Result<(), CliError> {
    let suspend = async |target| -> Result<_, CliError> {
        let ChangeArgs { request_id, expected_revision } = guard.clone();
        let request = v1::SuspendSandboxRequest { request_id, r#ref: Some(target), expected_revision };
        let response = context
            .client
            .suspend(request)
            .await
            .map_err(|error| explain_no_suspend("suspend", error.into()))?;
        warn(&response.warning);
        Ok(response)
    };
    targets.change(guard, suspend, context).await?.print(|response| response.sandbox, context)
}

/// Resumes the sandboxes and prints them.
pub async fn resume(ResumeArgs { targets, guard }: &ResumeArgs, context: &Context) -> Result<(), CliError> {
    let resume = async |target| -> Result<_, CliError> {
        let ChangeArgs { request_id, expected_revision } = guard.clone();
        let request = v1::ResumeSandboxRequest {
            request_id,
            r#ref: Some(target),
            expected_revision,
            wait_for_capacity: false,
        };
        let response = context
            .client
            .resume(request)
            .await
            .map_err(|error| explain_no_suspend("resume", error.into()))?;
        warn(&response.warning);
        Ok(response)
    };
    targets.change(guard, resume, context).await?.print(|response| response.sandbox, context)
}

fn warn(warning: &str) {
    if !warning.is_empty() {
        note(format!("warning: {warning}"));
    }
}
