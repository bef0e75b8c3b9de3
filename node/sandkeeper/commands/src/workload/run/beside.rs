//! A job that runs beside the sandbox's main command, as with `exec`. A warm instance already runs its template's command,
//! and a main command has neither input nor a terminal.

use std::mem::take;
use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{ExecTask, v1};
use tokio::time::sleep;

use crate::target;
use crate::workload::process_io::interact::{Streams, allocate_terminal, explain_lost_connection};
use crate::workload::process_io::{exit_with, report_exit, show};

/// How long a sandbox without a TTL outlives a `run` that was killed.
const ABANDONED_AFTER: Duration = Duration::from_hours(1);
/// The interval at which `run` moves that expiry.
const RENEW_EVERY: Duration = Duration::from_mins(5);

/// The flags that connect a job to the user.
#[derive(Args, Clone, Copy, Debug)]
pub struct Interaction {
    /// Forward standard input to the job
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a terminal with the size of the current one
    #[arg(short, long)]
    tty: bool,
}

impl Interaction {
    fn is_wanted(self) -> bool {
        self.interactive || self.tty
    }
}

/// Moves the job out of a create, unless it can be the main command.
pub fn take_command(
    request: &mut v1::CreateSandboxRequest,
    interaction: Interaction,
) -> Result<Option<v1::ExecCommand>, CliError> {
    let has_template = !request.template.is_empty();
    if !interaction.is_wanted() && (!has_template || request.command.is_empty()) {
        return Ok(None);
    }
    let mut command = v1::ExecCommand {
        command: take(&mut request.command),
        stdin: interaction.interactive,
        ..Default::default()
    };
    if has_template {
        // Like the command, a directory would force a cold start.
        command.working_dir = take(&mut request.working_dir);
    } else if request.readiness.is_some() {
        let message = "with -i or -t, the job starts once the sandbox is ready; remove the readiness probe";
        return Err(CliError::Usage(message.to_owned()));
    } else {
        command.working_dir.clone_from(&request.working_dir);
        request.command = vec![":pause".to_owned()];
        request.set_mode(v1::Mode::Strong);
    }
    if command.command.is_empty() {
        command.set_session(v1::SessionKind::Shell);
    }
    if interaction.tty {
        allocate_terminal(&mut command, None);
    }
    Ok(Some(command))
}

/// Runs the command, streams its output, and returns its exit code as `exec` does.
pub async fn execute(
    command: v1::ExecCommand,
    interaction: Interaction,
    sandbox: &v1::Sandbox,
    keep: bool,
    context: &Context,
) -> Result<(), CliError> {
    let job = async {
        let streams = Streams::new(&command);
        let running = context.client.exec(target::by_id(sandbox), ExecTask::Command(command)).await?;
        let exited = if interaction.is_wanted() {
            streams.connect(running).await?
        } else {
            let (_input, mut output) = running.split();
            let exit_code = show(&mut output).await.map_err(explain_lost_connection)?;
            v1::ExecExited { exit_code, usage: output.usage().copied() }
        };
        report_exit(&exited, false, context.output)?;
        Ok(exited.exit_code)
    };
    tokio::select! {
        biased;
        ended = job => exit_with(ended),
        never = expire_if_abandoned(sandbox, context), if !keep && sandbox.expire_time == 0 => match never {},
    }
}

/// Keeps the sandbox's expiry ahead of the clock. Its main command never exits, so nothing else would end it.
async fn expire_if_abandoned(sandbox: &v1::Sandbox, context: &Context) -> ! {
    loop {
        let renew = v1::UpdateSandboxRequest {
            r#ref: Some(target::by_id(sandbox)),
            update_mask: Some(prost_types::FieldMask { paths: vec!["ttl".to_owned()] }),
            ttl: ABANDONED_AFTER.try_into().ok(),
            ..Default::default()
        };
        // Many more attempts follow before the sandbox expires.
        let _ = context.default_client().update(renew).await;
        sleep(RENEW_EVERY).await;
    }
}
