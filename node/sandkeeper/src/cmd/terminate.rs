//! `sandkeeper terminate`.

use std::time::Duration;

use clap::Args;
use sandkeeper_client::{ClientError, v1};

use super::durations::proto_duration;
use super::target::{self, ChangeArgs};
use crate::context::Context;
use crate::error::CliError;
use crate::output::{self, with_progress};
use crate::parse;

/// How long `--wait` waits beyond the grace period.
const GONE_DEADLINE: Duration = Duration::from_mins(2);

/// Terminate sandboxes
///
/// A sandbox's name can be reused as soon as this command returns, while the old sandbox is still shutting down.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper terminate web\n  sandkeeper terminate web db --wait\n  \
    sandkeeper terminate web --grace 0s\n  \
    sandkeeper terminate --id e4b85f2f7d8fb1918a47168a87c62761\n  \
    sandkeeper terminate $(sandkeeper list --phase exited -o json | jq -r '.sandboxes[] | select(.exit_code == 0).name')")]
pub struct TerminateArgs {
    /// Sandbox names
    #[arg(value_name = "NAME", required_unless_present = "sandbox_id")]
    names: Vec<String>,
    /// Select the sandbox by ID instead of by name and namespace
    #[arg(long = "id", value_name = "SANDBOX_ID", conflicts_with = "names")]
    sandbox_id: Option<String>,
    /// Wait until the sandboxes are gone
    #[arg(long)]
    wait: bool,
    /// Time between SIGTERM and SIGKILL; 0s kills immediately [default: each sandbox's own grace period]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    grace: Option<Duration>,
    #[command(flatten)]
    guard: ChangeArgs,
}

/// Terminates the sandboxes and prints them.
pub async fn run(args: TerminateArgs, context: &Context) -> Result<(), CliError> {
    let guard = &args.guard;
    if args.names.len() > 1 && (guard.expected_revision > 0 || !guard.request_id.is_empty()) {
        let message = "--expected-revision and --request-id apply to a single sandbox; name only one";
        return Err(CliError::Usage(message.to_owned()));
    }
    let named = |name: &String| v1::SandboxRef {
        namespace: context.namespace(),
        name: name.clone(),
        ..v1::SandboxRef::default()
    };
    let by_id = args.sandbox_id.clone();
    let by_id = by_id.map(|sandbox_id| v1::SandboxRef { sandbox_id, ..v1::SandboxRef::default() });
    let targets: Vec<_> = by_id.into_iter().chain(args.names.iter().map(named)).collect();
    let (only_one, mut answers, mut failed) = (targets.len() == 1, Vec::new(), false);
    for target in targets {
        match end(target, &args, context).await {
            Ok(answer) => answers.push(answer),
            Err(error @ CliError::Client(ClientError::Unreachable(_))) => return Err(error),
            Err(error) if only_one => return Err(error),
            // Continue with the other sandboxes.
            Err(error) => {
                output::report(&error);
                failed = true;
            }
        }
    }
    if args.wait {
        for answer in &mut answers {
            if let Err(error) = until_gone(answer, args.grace, context).await {
                output::report(&error);
                failed = true;
            }
        }
    }
    if context.output.is_table() {
        let left: Vec<_> = answers.into_iter().filter_map(|answer| answer.sandbox).collect();
        if !left.is_empty() {
            output::text(&target::rows(&left, false))?;
        }
    } else {
        match answers.as_slice() {
            [only] if only_one => context.output.response(only, |_| String::new())?,
            answers => {
                answers.iter().try_for_each(|answer| context.output.item(answer, |_| String::new()))?
            }
        }
    }
    if failed { Err(CliError::Shown) } else { Ok(()) }
}

async fn end(
    target: v1::SandboxRef,
    args: &TerminateArgs,
    context: &Context,
) -> Result<v1::TerminateSandboxResponse, CliError> {
    let request = v1::TerminateSandboxRequest {
        request_id: args.guard.request_id.clone(),
        r#ref: Some(target),
        expected_revision: args.guard.expected_revision,
        termination_grace: args.grace.map(|grace| proto_duration("--grace", grace)).transpose()?,
    };
    Ok(context.client.terminate(request).await?)
}

async fn until_gone(
    answer: &mut v1::TerminateSandboxResponse,
    grace: Option<Duration>,
    context: &Context,
) -> Result<(), CliError> {
    let sandbox = answer.sandbox.clone().unwrap_or_default();
    if sandbox.phase() == v1::Phase::Gone {
        return Ok(());
    }
    let grace = grace.unwrap_or_else(|| target::grace(&sandbox));
    // Use the ID: the name may already be reused.
    let target = v1::SandboxRef { sandbox_id: sandbox.sandbox_id, ..Default::default() };
    let client = context.client_with_deadline(GONE_DEADLINE + grace);
    let what = format!("waiting until {} is gone", sandbox.name);
    let gone = with_progress(&what, client.wait(target, [v1::Phase::Gone])).await?;
    (answer.header, answer.sandbox) = (gone.header, gone.sandbox);
    Ok(())
}
