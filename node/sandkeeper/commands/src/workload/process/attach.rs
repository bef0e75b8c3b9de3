//! `sandkeeper process attach`.

use std::future::pending;
use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::os::terminal::{self, Resizes, TerminalMode};
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1::process_ref::Process;
use sandkeeper_client::{ClientError, Code, ExecInput, ExecOutput, Reason, v1};
use tokio::time::{Instant, sleep};

use super::Selected;
use super::detach_keys::DetachKeys;
use crate::workload::process_io::{Typed, read_input, report_exit, show};

/// How long a broken stream is resumed without progress. An agent takes seconds to restart.
const RESUME_FOR: Duration = Duration::from_secs(30);
/// The pause before each attempt to attach again.
const RESUME_PAUSE: Duration = Duration::from_millis(250);
/// A stream that lasts this long counts as progress, even without output.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// Stream the output of a detached process and exit with its exit code
///
/// The output that the sandbox has kept comes first. If a control node fails or the agent restarts, the output resumes
/// where it stopped. Ctrl-C detaches and leaves the process running.
///
/// A process that was started with -it is interactive when you attach from a terminal. Ctrl-C then goes to the process,
/// and the detach keys leave it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper process attach web build\n  \
    sandkeeper process attach web 3 --no-replay\n  \
    sandkeeper process attach -i db import < dump.sql\n\n\
    Exit codes: the process's exit code, or 128 plus the number of the signal that killed it. 0: the detach keys were \
    pressed. 125: sandkeeper could not attach or lost the connection. 130: detached with Ctrl-C. 141: the output pipe \
    was closed.")]
pub struct AttachArgs {
    #[command(flatten)]
    selected: Selected,
    /// Forward standard input, and close the process's input at its end. The process must have been started with -i
    #[arg(short, long)]
    interactive: bool,
    /// Accepted for symmetry with exec. The start of the process decides whether it has a terminal
    #[arg(short = 't', long = "tty", hide = true)]
    _tty: bool,
    /// Leave the process's input open when standard input ends
    #[arg(long, requires = "interactive")]
    keep_stdin_open: bool,
    /// Show only new output
    #[arg(long)]
    no_replay: bool,
    /// Keys that detach from an interactive terminal
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    detach_keys: DetachKeys,
    /// Print the process's wall time, CPU time and peak memory to standard error when it exits
    #[arg(long)]
    usage: bool,
}

/// How an attachment ended.
enum End {
    Exited(v1::ExecExited),
    /// With this program's exit code.
    Detached(i32),
}

/// An attachment, across all of its streams.
struct Session<'a> {
    args: &'a AttachArgs,
    context: &'a Context,
    sandbox: v1::SandboxRef,
    process: v1::Process,
    typed: Option<Typed>,
    /// Set if the user types at the process's terminal.
    keys: Option<DetachKeys>,
}

/// Returns this program's exit code.
pub async fn run(args: &AttachArgs, context: &Context) -> Result<i32, CliError> {
    let task =
        v1::AttachTask { process: Some(args.selected.process()), offset: (!args.no_replay).then_some(0) };
    let sandbox = args.selected.sandbox(context).await?;
    let (input, output) = context.client.attach_process(sandbox.clone(), task).await?.split();
    let process = output.process().cloned().unwrap_or_default();
    if args.interactive && !process.stdin {
        let name = &args.selected.process;
        return Err(anyhow!(
            "process {name} reads no input, because it was started without -i or its input was closed; attach without -i"
        )
        .into());
    }
    let is_interactive = process.terminal
        && process.stdin
        && io::stdin().is_terminal()
        && (args.interactive || io::stdout().is_terminal());
    let mut interrupt = Interrupt::listen()?;
    let raw = is_interactive.then(TerminalMode::raw).transpose()?;
    let typed = (args.interactive || is_interactive).then(read_input);
    let session = Session {
        args,
        context,
        sandbox,
        process,
        typed,
        keys: is_interactive.then(|| args.detach_keys.clone()),
    };
    let end = tokio::select! {
        end = session.follow(input, output) => end?,
        number = interrupt.received() => End::Detached(128 + i32::from(number)),
    };
    drop(raw);
    match end {
        End::Exited(exited) => report_exit(&exited, args.usage, context.output).map(|()| exited.exit_code),
        End::Detached(code) => {
            note(format!("\nDetached. Process {} keeps running.", args.selected.process));
            Ok(code)
        }
    }
}

impl Session<'_> {
    async fn follow(mut self, mut input: ExecInput, mut output: ExecOutput) -> Result<End, CliError> {
        let mut give_up_at = Instant::now() + RESUME_FOR;
        loop {
            let began = Instant::now();
            let offset = output.offset();
            let error = match self.stream(&input, &mut output).await {
                Err(CliError::Client(error)) if is_transient(&error) => error,
                end => return end,
            };
            // A user notices lost keystrokes, but a program would get data with a gap.
            if self.keys.is_none() && output.has_unconfirmed_input() {
                return Err(anyhow!(
                    "lost the connection, and the process may have missed some input: {error}"
                )
                .into());
            }
            if output.offset() > offset || began.elapsed() > STABLE_AFTER {
                give_up_at = Instant::now() + RESUME_FOR;
            }
            (input, output) = self.resume(output.offset(), error, give_up_at).await?;
        }
    }

    /// Relays one stream until it ends.
    async fn stream(&mut self, input: &ExecInput, output: &mut ExecOutput) -> Result<End, CliError> {
        let is_interactive = self.keys.is_some();
        let exit_code = tokio::select! {
            code = show(output) => code?,
            detached = self.feed(input) => return detached,
            error = follow_size(input), if is_interactive => return Err(error.into()),
        };
        Ok(End::Exited(v1::ExecExited { exit_code, usage: output.usage().copied() }))
    }

    /// Forwards standard input. Returns only for the detach keys or a read error.
    async fn feed(&mut self, input: &ExecInput) -> Result<End, CliError> {
        let Some(typed) = &mut self.typed else { return pending().await };
        while let Some(piece) = typed.recv().await {
            let bytes = piece.map_err(|error| anyhow!("cannot read standard input: {error}"))?;
            let (bytes, detaches) = match &mut self.keys {
                Some(keys) => {
                    let filtered = keys.filter(&bytes);
                    (filtered.forward.into(), filtered.detaches)
                }
                None => (bytes, false),
            };
            let is_open = input.write(bytes).await;
            if detaches {
                return Ok(End::Detached(0));
            }
            if !is_open {
                return pending().await;
            }
        }
        // The input of a terminal ends when the terminal is closed, which the process must survive.
        if !self.args.keep_stdin_open && self.keys.is_none() {
            input.end().await;
        }
        pending().await
    }

    /// Attaches again through any node.
    async fn resume(
        &self,
        offset: u64,
        mut error: ClientError,
        give_up_at: Instant,
    ) -> Result<(ExecInput, ExecOutput), CliError> {
        let process = Some(v1::ProcessRef { process: Some(Process::ProcessId(self.process.process_id)) });
        let task = v1::AttachTask { process, offset: Some(offset) };
        let client = self.context.default_client();
        while is_transient(&error) && Instant::now() < give_up_at {
            tracing::debug!(%error, "the stream broke, attaching again");
            sleep(RESUME_PAUSE).await;
            match client.attach_process(self.sandbox.clone(), task.clone()).await {
                Ok(attached) => {
                    let (input, output) = attached.split();
                    // Ids count from 1 again in a sandbox that was restarted or replaced.
                    if output.process().is_none_or(|found| found.start_time != self.process.start_time) {
                        return Err(
                            anyhow!("the process has ended, because its sandbox was restarted").into()
                        );
                    }
                    return Ok((input, output));
                }
                Err(next) => error = next,
            }
        }
        Err(error.into())
    }
}

/// Keeps the process's terminal at the size of the user's.
async fn follow_size(input: &ExecInput) -> io::Error {
    let mut resized = match Resizes::listen() {
        Ok(resized) => resized,
        Err(error) => return error,
    };
    loop {
        if let Some(size) = terminal::size() {
            input.resize(size).await;
        }
        resized.received().await;
    }
}

/// Whether the connection to the sandbox has failed, and may recover soon.
fn is_transient(error: &ClientError) -> bool {
    // A proxy reports a broken stream with one of these codes and no reason.
    matches!(error.code(), None | Some(Code::Internal | Code::Unknown))
        || matches!(
            error.known_reason(),
            Reason::ExecBroken | Reason::AgentNotConnected | Reason::AgentLost | Reason::TooManyTunnels
        )
}
