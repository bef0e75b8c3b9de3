//! `sandkeeper exec`.

use std::collections::BTreeMap;
use std::io::{self, Read};

use clap::Args;
use sandkeeper_client::{Bytes, ClientError, ExecEvent, ExecInput, ExecOutput, ExecTask, v1};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use super::target::Target;
use crate::context::Context;
use crate::error::{BROKEN_PIPE, CliError};
use crate::interrupt::Hangup;
use crate::output::{self, Pipe, note};
use crate::parse;
use crate::terminal::{self, RawMode};

/// The most bytes that are read from standard input at once.
const CHUNK: usize = 32 * 1024;
/// This program exits at this many stop signals, because the command may ignore them or the connection may hang.
const ENOUGH: u32 = 3;
/// The command could not be run. This code and the next two follow docker and env(1).
const FAILED: u8 = 125;
/// The program exists but cannot be executed.
const CAN_NOT_START: u8 = 126;
/// The program was not found.
const NOT_FOUND: u8 = 127;

/// Run a command in a running sandbox
///
/// The command runs alongside the sandbox's main command, in the same environment and under the same limits. If
/// `sandkeeper exec` is killed or loses its connection, the command is asked to stop, and is killed after 3 s.
/// --deadline applies only to starting the command, which can then run indefinitely.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper exec -it web -- bash\n  \
    sandkeeper exec web -- ls -l /tmp\n  \
    sandkeeper exec -i db -- psql < dump.sql\n  \
    sandkeeper exec web -e LEVEL=debug --working-dir /srv -- ./check --all\n\n\
    Exit codes: the command's exit code, or 128 plus the number of the signal that killed it. 125: sandkeeper could \
    not run the command or lost the connection. 126: the program cannot be executed. 127: the program was not found. \
    Each of these three also prints an error to standard error. 141: the output pipe was closed.")]
pub struct ExecArgs {
    #[command(flatten)]
    target: Target,
    /// Forward standard input to the command
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a terminal with the size of the current one
    #[arg(short, long)]
    tty: bool,
    /// Environment variable to add to the sandbox's; repeatable
    #[arg(long = "env", short = 'e', value_name = "KEY=VALUE", value_parser = parse::pair)]
    envs: Vec<(String, String)>,
    /// Working directory [default: that of the sandbox's main command]
    #[arg(long, value_name = "DIR", default_value = "", hide_default_value = true)]
    working_dir: String,
    /// User to run as: NAME, UID or UID:GID (containers only) [default: that of the sandbox's main command]
    #[arg(long, short, value_name = "USER", default_value = "", hide_default_value = true)]
    user: String,
    /// Command to run, with its arguments
    #[arg(last = true, value_name = "CMD", required = true)]
    command: Vec<String>,
}

/// Runs the command and returns its exit code.
pub async fn run(args: ExecArgs, context: &Context) -> Result<(), CliError> {
    let code = match exec(args, context).await {
        Ok(code) => u8::try_from(code & 0xff).unwrap_or(FAILED),
        // Closing the connection terminates the command, which may not have finished.
        Err(CliError::PipeClosed) => BROKEN_PIPE,
        Err(error) => {
            output::report(&error);
            own_code(&error)
        }
    };
    if code == 0 { Ok(()) } else { Err(CliError::Exit(code)) }
}

/// The exit code of a failure that is not the command's.
fn own_code(error: &CliError) -> u8 {
    let refusal = if let CliError::Client(error) = error { error.refusal() } else { None };
    match refusal.and_then(|refusal| refusal.reason.as_deref()) {
        Some("PROGRAM_NOT_FOUND") => NOT_FOUND,
        Some("CAN_NOT_START") => CAN_NOT_START,
        _ => FAILED,
    }
}

async fn exec(args: ExecArgs, context: &Context) -> Result<i32, CliError> {
    context.identify().await?;
    let terminal = if args.tty { terminal::size() } else { None };
    if args.tty && terminal.is_none() {
        note("Standard input is not a terminal, so no terminal is allocated for the command.");
    }
    let mut envs: BTreeMap<_, _> = args.envs.into_iter().collect();
    if let (Some(_), Ok(kind)) = (terminal, std::env::var("TERM")) {
        envs.entry("TERM".to_owned()).or_insert(kind);
    }
    let command = v1::ExecCommand {
        command: args.command,
        envs,
        working_dir: args.working_dir,
        terminal,
        stdin: args.interactive,
        user: args.user,
    };
    let target = args.target.to_ref(context.namespace());
    let running = context.client.exec(target, ExecTask::Command(command)).await?;
    let (input, output) = running.split();
    let signals = Signals::listen()?;
    // The terminal is restored on every return path.
    let _raw = if terminal.is_some() && args.interactive { Some(RawMode::enter()?) } else { None };
    let typed = args.interactive.then(read_input);
    tokio::select! {
        end = show(output) => end,
        error = feed(typed, &input) => Err(error),
        gave_up = signals.pass_on(&input, terminal.is_some()) => Err(gave_up),
    }
}

/// Prints the command's output until it exits.
async fn show(mut output: ExecOutput) -> Result<i32, CliError> {
    loop {
        match output.next().await {
            Ok(ExecEvent::Stdout(bytes)) => Pipe::Stdout.write(bytes).await?,
            Ok(ExecEvent::Stderr(bytes)) => Pipe::Stderr.write(bytes).await?,
            Ok(ExecEvent::Exited(code)) => return Ok(code),
            Err(ClientError::Unreachable(failures)) => {
                let why = failures.first().map(ToString::to_string).unwrap_or_default();
                return Err(anyhow::anyhow!(
                    "lost the connection to the command, which terminates it: {why}"
                )
                .into());
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reads standard input on a detached thread, because a blocking read cannot be cancelled.
fn read_input() -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut stdin = io::stdin().lock();
        let mut buffer = vec![0; CHUNK];
        loop {
            let piece = match stdin.read(&mut buffer) {
                Ok(0) => return,
                Ok(read) => Ok(Bytes::copy_from_slice(&buffer[..read])),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => Err(error),
            };
            let is_last = piece.is_err();
            if sender.blocking_send(piece).is_err() || is_last {
                return;
            }
        }
    });
    receiver
}

/// Forwards standard input to the command. Returns only on a read error, so that partial input does not look complete.
async fn feed(typed: Option<mpsc::Receiver<io::Result<Bytes>>>, input: &ExecInput) -> CliError {
    if let Some(mut typed) = typed {
        while let Some(piece) = typed.recv().await {
            match piece {
                Ok(bytes) => {
                    if !input.write(bytes).await {
                        break;
                    }
                }
                Err(error) => {
                    let error = anyhow::Error::new(error);
                    return error.context("terminating the command: cannot read standard input").into();
                }
            }
        }
        input.end().await;
    }
    std::future::pending().await
}

/// The signals that are forwarded to the command.
struct Signals {
    asking: [(Signal, SignalKind); 3],
    others: [(Signal, SignalKind); 2],
    hangup: Hangup,
    resized: Signal,
}

impl Signals {
    fn listen() -> Result<Self, CliError> {
        let on = |kind: SignalKind| signal(kind).map(|signal| (signal, kind));
        Ok(Self {
            asking: [on(SignalKind::interrupt())?, on(SignalKind::terminate())?, on(SignalKind::quit())?],
            others: [on(SignalKind::user_defined1())?, on(SignalKind::user_defined2())?],
            hangup: Hangup::listen()?,
            resized: signal(SignalKind::window_change())?,
        })
    }

    /// Forwards signals and terminal resizes. Returns when this program should give up.
    async fn pass_on(mut self, input: &ExecInput, has_terminal: bool) -> CliError {
        let mut asked = 0;
        loop {
            let [int, term, quit] = &mut self.asking;
            let [usr1, usr2] = &mut self.others;
            let (kind, asks) = tokio::select! {
                _ = int.0.recv() => (int.1, true),
                _ = term.0.recv() => (term.1, true),
                _ = quit.0.recv() => (quit.1, true),
                _ = usr1.0.recv() => (usr1.1, false),
                _ = usr2.0.recv() => (usr2.1, false),
                () = self.hangup.received() => return anyhow::anyhow!("terminating the command: the terminal was closed").into(),
                _ = self.resized.recv() => {
                    if let (true, Some(size)) = (has_terminal, terminal::size()) {
                        input.resize(size).await;
                    }
                    continue;
                }
            };
            asked += u32::from(asks);
            if asked >= ENOUGH {
                return anyhow::anyhow!("terminating the command: received {ENOUGH} stop signals").into();
            }
            input.signal(kind.as_raw_value()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_own_failures_have_codes_that_commands_rarely_use() {
        assert_eq!(own_code(&CliError::Client(ClientError::Unreachable(Vec::new()))), 125);
        assert_eq!(own_code(&CliError::Usage(String::new())), 125);
    }
}
