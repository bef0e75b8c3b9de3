//! `sandkeeper wait`.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_client::{ClientError, v1};

use super::list::Phase;
use super::target::{self, Target};
use crate::context::Context;
use crate::error::CliError;
use crate::human;
use crate::output::{note, with_progress};

/// How long is waited when `--deadline` is not given.
const DEADLINE: Duration = Duration::from_mins(5);

/// Wait until a sandbox reaches one of the given phases
///
/// The command exits with 1 if the sandbox becomes FAILED, LOST or gone and you did not ask for that phase, because
/// the sandbox may then need intervention. A job that exited with code 0 counts as having reached RUNNING. To wait for
/// a job to finish, use --for exited.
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

/// Waits, and shows what the sandbox came to.
pub async fn run(args: &WaitArgs, context: &Context) -> Result<(), CliError> {
    let wanted: Vec<_> = args.phases.iter().map(|phase| phase.to_wire()).collect();
    let mut phases = wanted.clone();
    // Something that only ends is on its way to GONE through these; for all else they are dead ends.
    if wanted != [v1::Phase::Gone] {
        phases.extend([v1::Phase::Failed, v1::Phase::Lost, v1::Phase::Gone]);
    }
    let target = args.target.to_ref(context.namespace());
    let name = args.target.name.clone().or(args.target.sandbox_id.clone()).unwrap_or_default();
    let client = context.client_with_deadline(DEADLINE);
    let answer = match with_progress(&format!("waiting for {name}"), client.wait(target, phases)).await {
        Err(ClientError::Deadline { deadline, .. }) => {
            let who = match &args.target.name {
                None => format!("--id {name}"),
                Some(name) => context.naming(name),
            };
            let why = format!("run `sandkeeper explain {who}` for the reason, or raise --deadline");
            return Err(CliError::Failed(anyhow!("timed out after {deadline:?} waiting for {name}; {why}")));
        }
        answer => answer?,
    };
    let never_was = answer.sandbox.as_ref().is_some_and(|sandbox| sandbox.sandbox_id.is_empty());
    if never_was && !wanted.contains(&v1::Phase::Gone) {
        let why = "there is no sandbox with that name; list sandboxes with `sandkeeper list -A`";
        return Err(CliError::Failed(anyhow!("{name}: {why}")));
    }
    context.output.response(&answer, |answer| target::row_or_none(answer.sandbox.as_ref()))?;
    let sandbox = answer.sandbox.unwrap_or_default();
    let has_run = wanted.contains(&v1::Phase::Running) && sandbox.exit_code == Some(0);
    if wanted.contains(&sandbox.phase()) || has_run {
        return Ok(());
    }
    let reason = if sandbox.reason.is_empty() { String::new() } else { format!(": {}", sandbox.reason) };
    note(format!("error: {name} is {}{reason}", human::phase(&sandbox)));
    Err(CliError::Shown)
}
