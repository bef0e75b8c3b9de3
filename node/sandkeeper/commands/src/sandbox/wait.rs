//! `sandkeeper wait`.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::note;
use sandkeeper_client::{Client, ClientError, Code, v1};

use super::list::Phase;
use crate::target::{self, Target};
use crate::volume::transfers;

/// The timeout if `--deadline` is not set.
pub const DEADLINE: Duration = Duration::from_mins(5);

/// Wait until a sandbox reaches one of the given phases
///
/// The command exits with 1 if the sandbox becomes FAILED, LOST, STOPPED or gone and you did not ask for that phase, because
/// the sandbox may then need intervention. A wait for RUNNING also fails if the sandbox is SUSPENDED. A job that exited
/// with code 0 counts as having reached RUNNING. To wait for a job to finish, use --for exited.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper wait web\n  sandkeeper wait web --for gone --deadline 1m\n  \
    sandkeeper wait job --for exited -o json | jq .sandbox.exit_code"
)]
pub struct WaitArgs {
    #[command(flatten)]
    target: Target,
    /// Phases to wait for
    #[arg(long = "for", value_enum, value_delimiter = ',', value_name = "PHASE", default_value = "running")]
    phases: Vec<Phase>,
}

/// Waits for a phase, and prints the sandbox.
pub async fn run(args: &WaitArgs, context: &Context) -> Result<(), CliError> {
    let wanted: Vec<_> = args.phases.iter().map(|phase| phase.to_wire()).collect();
    let name = args.target.name.clone().or(args.target.sandbox_id.clone()).unwrap_or_default();
    wait_and_print(&name, args.target.resolve(context).await?, &wanted, context).await
}

/// Prints the response of a command that started a sandbox. With `wait`, waits until the sandbox is running first.
pub async fn print_started(
    header: Option<v1::ResponseHeader>,
    sandbox: Option<v1::Sandbox>,
    wait: bool,
    context: &Context,
) -> Result<(), CliError> {
    match sandbox {
        Some(sandbox) if wait => {
            wait_and_print(&sandbox.name, target::by_id(&sandbox), &[v1::Phase::Running], context).await
        }
        // The responses of start, fork, update and wait have the same fields.
        sandbox => print(&v1::WaitSandboxResponse { header, sandbox }, context),
    }
}

/// Waits for one of `phases`, or for STOPPED if the server knows that phase. A wait for RUNNING also ends at SUSPENDED.
pub async fn or_stopped(
    client: &Client,
    target: &v1::SandboxRef,
    phases: &[v1::Phase],
) -> Result<v1::WaitSandboxResponse, ClientError> {
    let suspended = phases.contains(&v1::Phase::Running).then_some(v1::Phase::Suspended);
    match client
        .wait(target.clone(), phases.iter().copied().chain([v1::Phase::Stopped]).chain(suspended))
        .await
    {
        // A node of release 0.1.0 rejects these phases. Its cluster has no stopped or suspended sandboxes.
        Err(error) if error.code() == Some(Code::InvalidArgument) => {
            client.wait(target.clone(), phases.iter().copied()).await
        }
        response => response,
    }
}

/// Waits, with progress, until the sandbox is in a wanted phase or in one that it does not leave by itself.
pub async fn until_settled(
    name: &str,
    target: v1::SandboxRef,
    wanted: &[v1::Phase],
    context: &Context,
) -> Result<v1::WaitSandboxResponse, CliError> {
    until(name, target, wanted, &[v1::Phase::Failed, v1::Phase::Lost, v1::Phase::Gone], context).await
}

/// Like [`until_settled`], with the phases at which it gives up.
pub(super) async fn until(
    name: &str,
    target: v1::SandboxRef,
    wanted: &[v1::Phase],
    dead_ends: &[v1::Phase],
    context: &Context,
) -> Result<v1::WaitSandboxResponse, CliError> {
    let client = context.client_with_deadline(DEADLINE);
    let wait = async {
        // A sandbox passes through the other phases on its way to GONE. For any other goal they are dead ends.
        if wanted == [v1::Phase::Gone] {
            return client.wait(target.clone(), [v1::Phase::Gone]).await;
        }
        or_stopped(&client, &target, &[wanted, dead_ends].concat()).await
    };
    match transfers::of_sandbox(&format!("waiting for {name}"), &context.client, &target, wait).await {
        Err(ClientError::Deadline { deadline, .. }) => {
            let who = if target.name.is_empty() {
                format!("--id {}", target.sandbox_id)
            } else {
                context.naming(name)
            };
            let why = format!("run `sandkeeper explain {who}` for the reason, or raise --deadline");
            Err(CliError::Failed(anyhow!("timed out after {deadline:?} waiting for {name}; {why}")))
        }
        response => Ok(response?),
    }
}

/// Describes a sandbox that is in an unwanted phase.
pub fn phase_and_reason(name: &str, sandbox: &v1::Sandbox) -> String {
    let reason = if sandbox.reason.is_empty() { String::new() } else { format!(": {}", sandbox.reason) };
    format!("{name} is {}{reason}", human::phase(sandbox))
}

async fn wait_and_print(
    name: &str,
    target: v1::SandboxRef,
    wanted: &[v1::Phase],
    context: &Context,
) -> Result<(), CliError> {
    let response = until_settled(name, target, wanted, context).await?;
    let never_existed = response.sandbox.as_ref().is_some_and(|sandbox| sandbox.sandbox_id.is_empty());
    if never_existed && !wanted.contains(&v1::Phase::Gone) {
        let why = "there is no sandbox with that name; list sandboxes with `sandkeeper list -A`";
        return Err(CliError::Failed(anyhow!("{name}: {why}")));
    }
    print(&response, context)?;
    let sandbox = response.sandbox.unwrap_or_default();
    let has_run = wanted.contains(&v1::Phase::Running) && sandbox.exit_code == Some(0);
    if wanted.contains(&sandbox.phase()) || has_run {
        // A sandbox that starts from older files reports that in its reason.
        if sandbox.phase() == v1::Phase::Running && !sandbox.volumes.is_empty() && !sandbox.reason.is_empty()
        {
            note(format!("note: {}", sandbox.reason));
        }
        return Ok(());
    }
    note(format!("error: {}", phase_and_reason(name, &sandbox)));
    Err(CliError::Shown)
}

fn print(response: &v1::WaitSandboxResponse, context: &Context) -> Result<(), CliError> {
    context.output.response(response, |response| target::row_or_none(response.sandbox.as_ref()))
}
