//! `sandkeeper attach`.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_client::v1::{self, Phase};
use sandkeeper_proto::legacy_reasons::sandbox_cause;

use super::logs::{copy, since_when};
use crate::sandbox::wait;
use crate::target::Target;
use crate::volume::transfers;

/// How long to wait for the sandbox to start, unless `--deadline` is set.
pub const START_TIMEOUT: Duration = Duration::from_mins(5);
/// How long to wait for the exit after the output stream is lost. This is the servers' maximum.
const MAX_EXIT_TIMEOUT: Duration = Duration::from_hours(24);
/// How long to wait for the exit status, which reaches the cluster shortly after the output ends.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Stream a sandbox's output and exit with its exit code
///
/// Use this for jobs and for scripts that wait for them. If the sandbox has not started, the command waits for it. The
/// sandbox's standard input is empty; for a shell, use `exec -it`. Ctrl-C detaches and leaves the sandbox running. If
/// the sandbox is recreated on another agent, attach again to follow the new run. If a control node fails or the
/// agent restarts, the output resumes where it stopped.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper create job -- /srv/backup.sh && sandkeeper attach job\n  \
    sandkeeper attach web --tail 100\n\n\
    Exit codes: the exit code of the sandbox's command, or 128 plus the number of the signal that killed it. \
    1: the command did not exit on its own, or some of its output was not shown.")]
pub struct AttachArgs {
    #[command(flatten)]
    target: Target,
    /// Start with this many lines of earlier output [default: all]
    #[arg(long, value_name = "LINES")]
    tail: Option<u32>,
}

/// Streams the output and returns the sandbox's exit code.
pub async fn run(args: &AttachArgs, context: &Context) -> Result<(), CliError> {
    let target = args.target.resolve(context).await?;
    let name = args.target.name.clone().or(args.target.sandbox_id.clone()).unwrap_or_default();
    // Use the ID: another sandbox may take the name before this one exits.
    let sandbox_id = context.client.get(target, context.read()).await?.sandbox.unwrap_or_default().sandbox_id;
    let sandbox_ref = v1::SandboxRef { sandbox_id, ..v1::SandboxRef::default() };
    follow(&name, sandbox_ref, args.tail, START_TIMEOUT, context).await
}

/// Streams a sandbox's output, starting with the last `tail` lines, and returns its exit code. `timeout` limits the
/// wait for it to start.
pub async fn follow(
    name: &str,
    sandbox_ref: v1::SandboxRef,
    tail: Option<u32>,
    timeout: Duration,
    context: &Context,
) -> Result<(), CliError> {
    let ended = [Phase::Failed, Phase::Lost, Phase::Gone];
    let began = [&ended[..], &[Phase::Running, Phase::Terminating]].concat();
    let client = context.client_with_deadline(timeout);
    let what = format!("waiting for {name}");
    let begun = transfers::of_sandbox(
        &what,
        &context.client,
        &sandbox_ref,
        wait::or_stopped(&client, &sandbox_ref, &began),
    )
    .await?;
    let begun = begun.sandbox.unwrap_or_default();
    let logs = v1::StreamLogsRequest {
        r#ref: Some(sandbox_ref.clone()),
        follow: true,
        tail_lines: tail.unwrap_or_default(),
        since: since_when(tail, None)?,
        ..v1::StreamLogsRequest::default()
    };
    let (mut stream, shown) = match context.client.logs(logs).await {
        Ok(mut stream) => {
            let shown = copy(&mut stream).await;
            (Some(stream), shown)
        }
        Err(error) => (None, Err(error.into())),
    };
    let (mut is_complete, exit_timeout) = match shown {
        Ok(()) => (true, EXIT_REPORT_TIMEOUT),
        // A sandbox that never started, or is gone, may have no log. The reason is reported below.
        Err(_) if matches!(begun.phase(), Phase::Gone | Phase::Stopped) => (true, EXIT_REPORT_TIMEOUT),
        Err(_) if begun.phase() == Phase::Failed && begun.exit_code.is_none() => (true, EXIT_REPORT_TIMEOUT),
        // The stream could not be resumed in time. The sandbox may still be running.
        Err(error @ CliError::Client(_)) => {
            output::print_error(&error);
            note(format!(
                "lost the output stream of {name}; waiting for it to exit. Run `sandkeeper logs` to see its output meanwhile"
            ));
            (false, MAX_EXIT_TIMEOUT)
        }
        // The local write failed.
        Err(error) => return Err(error),
    };
    let sandbox = loop {
        let reached =
            wait::or_stopped(&context.client_with_deadline(exit_timeout), &sandbox_ref, &ended).await?;
        let reached = reached.sandbox.unwrap_or_default();
        // A lost agent gets one deadline to return.
        let back = [Phase::Running, Phase::Failed, Phase::Gone];
        if reached.phase() != Phase::Lost
            || wait::or_stopped(&context.client, &sandbox_ref, &back).await.is_err()
        {
            break reached;
        }
    };
    if let Some(stream) = &mut stream {
        // The agent has reported the exit, so it is reachable again.
        if !is_complete && sandbox.exit_code.is_some() {
            is_complete = copy(stream).await.is_ok();
        }
        is_complete &= stream.gaps() == 0;
    }
    // The exit code does not give the cause, such as running out of memory.
    let cause = sandbox.reason.split_once(": ").map(|(why, _)| why);
    let cause = cause.or_else(|| {
        (sandbox_cause(&sandbox) == v1::SandboxCause::OutOfMemory).then_some(sandbox.reason.as_str())
    });
    if let Some(why) = cause.filter(|_| sandbox.exit_code.is_some()) {
        note(format!("{name}: {why}"));
    }
    match sandbox.exit_code {
        // Fail, so that a script does not mistake partial output for all of it.
        Some(code) if !is_complete => Err(CliError::Incomplete(u8::try_from(code).unwrap_or(1).max(1))),
        Some(0) => Ok(()),
        Some(code) => Err(CliError::Exit(u8::try_from(code).unwrap_or(1))),
        None => {
            let reason =
                if sandbox.reason.is_empty() { String::new() } else { format!(": {}", sandbox.reason) };
            note(format!("error: {name} is {}{reason}", human::phase(&sandbox)));
            if is_complete { Err(CliError::Shown) } else { Err(CliError::Incomplete(1)) }
        }
    }
}
