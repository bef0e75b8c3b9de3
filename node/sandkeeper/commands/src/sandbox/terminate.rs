//! `sandkeeper terminate`, and the arguments and output that `stop` shares with it.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{self, note, with_progress};
use sandkeeper_cli_base::parse;
use sandkeeper_client::v1;

use super::discards;
use super::targets::Targets;
use crate::target::{self, ChangeArgs};
use crate::volume::transfers;

/// How long `--wait` waits beyond the grace period.
const GONE_DEADLINE: Duration = Duration::from_mins(2);

/// The response to a terminate. The response to a stop has the same fields.
pub type Ended = v1::TerminateSandboxResponse;

/// Terminate sandboxes
///
/// A sandbox's name can be reused as soon as this command returns, while the old sandbox is still shutting down. Its
/// home and disk are deleted with it; use `sandkeeper stop` to keep them. Named volumes are kept.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper terminate web\n  sandkeeper terminate web db --wait\n  \
    sandkeeper terminate web --grace 0s\n  \
    sandkeeper terminate --id e4b85f2f7d8fb1918a47168a87c62761\n  \
    sandkeeper terminate $(sandkeeper list --phase exited -o json | jq -r '.sandboxes[] | select(.exit_code == 0).name')")]
pub struct TerminateArgs {
    #[command(flatten)]
    selection: Selection,
    /// Wait until the sandboxes are gone
    #[arg(long)]
    wait: bool,
}

/// The sandboxes to shut down, and how.
#[derive(Args, Debug)]
pub struct Selection {
    #[command(flatten)]
    targets: Targets,
    /// Time between SIGTERM and SIGKILL; 0s kills immediately [default: each sandbox's own grace period]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    grace: Option<Duration>,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Terminates the sandboxes and prints them.
pub async fn run(args: &TerminateArgs, context: &Context) -> Result<(), CliError> {
    let selection = &args.selection;
    let wait = async |ended: &mut Ended| until_gone(ended, selection, context).await;
    let terminate = async |target| terminate(target, selection, context).await;
    selection.for_each(terminate, args.wait.then_some(wait), context).await
}

impl Selection {
    /// Calls `end` for each sandbox, then `wait` for each, and prints the results.
    pub async fn for_each(
        &self,
        end: impl AsyncFn(v1::SandboxRef) -> Result<Ended, CliError>,
        wait: Option<impl AsyncFn(&mut Ended) -> Result<(), CliError>>,
        context: &Context,
    ) -> Result<(), CliError> {
        let mut changed = self.targets.change(&self.guard, end, context).await?;
        if let Some(wait) = wait {
            for response in &mut changed.responses {
                if let Err(error) = wait(response).await {
                    output::print_error(&error);
                    changed.failed = true;
                }
            }
        }
        changed.print(|response| response.sandbox, context)
    }

    /// Whether the user set `--request-id`.
    pub fn has_request_id(&self) -> bool {
        !self.guard.request_id.is_empty()
    }

    /// The request for one sandbox.
    pub fn request(&self, target: v1::SandboxRef) -> Result<v1::TerminateSandboxRequest, CliError> {
        Ok(v1::TerminateSandboxRequest {
            request_id: self.guard.request_id.clone(),
            r#ref: Some(target),
            only_without_volumes: false,
            expected_revision: self.guard.expected_revision,
            termination_grace: self.grace.map(|grace| proto_duration("--grace", grace)).transpose()?,
        })
    }

    /// How long `--wait` waits for the sandbox's processes to end, unless `--deadline` is set.
    pub fn shutdown_timeout(&self, sandbox: &v1::Sandbox) -> Duration {
        GONE_DEADLINE + self.grace.unwrap_or_else(|| target::grace(sandbox))
    }
}

async fn terminate(
    target: v1::SandboxRef,
    selection: &Selection,
    context: &Context,
) -> Result<Ended, CliError> {
    let request = selection.request(target.clone())?;
    // A stopped sandbox is removed at once, and the response about a removed sandbox lists no volumes.
    let before = discards::before(target, context).await;
    let ended = context.client.terminate(request).await?;
    let id = ended.sandbox.as_ref().map(|sandbox| &sandbox.sandbox_id);
    let before = before.filter(|sandbox| Some(&sandbox.sandbox_id) == id);
    if let Some(sandbox) = before.as_ref().or(ended.sandbox.as_ref()) {
        if sandbox.has_kept_files {
            discards::note_files(sandbox, "");
        }
        for volume in transfers::refs(sandbox, |kind| kind != v1::VolumeKind::Named) {
            note(format!("Volume {} is deleted with {}.", volume.name, sandbox.name));
        }
    }
    Ok(ended)
}

/// Waits until a terminated sandbox is gone.
pub async fn until_gone(
    response: &mut Ended,
    selection: &Selection,
    context: &Context,
) -> Result<(), CliError> {
    let sandbox = response.sandbox.clone().unwrap_or_default();
    if sandbox.phase() == v1::Phase::Gone {
        return Ok(());
    }
    let client = context.client_with_deadline(selection.shutdown_timeout(&sandbox));
    let what = format!("waiting until {} is gone", sandbox.name);
    // Use the ID: the name may already be reused.
    let gone = with_progress(&what, client.wait(target::by_id(&sandbox), [v1::Phase::Gone])).await?;
    // If the sandbox was gone before the wait began, the server no longer knows its name.
    let named = |gone| v1::Sandbox { name: sandbox.name, namespace: sandbox.namespace, ..gone };
    response.header = gone.header;
    response.sandbox = gone.sandbox.map(named);
    Ok(())
}
