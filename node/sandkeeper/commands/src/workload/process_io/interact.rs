//! Connects a command in a sandbox to this program's standard streams, terminal and signals, for `exec` and `run`.

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::interrupt::{Hangup, Signals};
use sandkeeper_cli_base::os::terminal::{self, Resizes, TerminalMode};
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::signal::Signal;
use sandkeeper_client::{ClientError, Exec, ExecInput, v1};

use super::{Typed, read_input, show};

/// This program exits at this many stop signals, because the command may ignore them or the connection may hang.
const MAX_STOP_SIGNALS: u32 = 3;

/// Whether a command has standard input and a terminal.
#[derive(Clone, Copy)]
pub struct Streams {
    has_input: bool,
    has_terminal: bool,
}

impl Streams {
    pub fn new(command: &v1::ExecCommand) -> Self {
        Self { has_input: command.stdin, has_terminal: command.terminal.is_some() }
    }

    /// Forwards input, output and signals until the command exits.
    pub async fn connect(self, running: Exec) -> Result<v1::ExecExited, CliError> {
        let (input, mut output) = running.split();
        let signals = Forwarded::listen()?;
        // The terminal is restored on every return path.
        let _raw = (self.has_terminal && self.has_input).then(TerminalMode::raw).transpose()?;
        let typed = self.has_input.then(read_input);
        let exit_code = tokio::select! {
            end = show(&mut output) => end.map_err(explain_lost_connection)?,
            error = feed(typed, &input) => return Err(error),
            error = signals.forward(&input, self.has_terminal) => return Err(error),
        };
        Ok(v1::ExecExited { exit_code, usage: output.usage().copied() })
    }
}

/// Gives the command a terminal like the current one, or else one of the size `fallback`.
pub fn allocate_terminal(command: &mut v1::ExecCommand, fallback: Option<v1::TerminalSize>) {
    command.terminal = terminal::size().or(fallback);
    if command.terminal.is_none() {
        note("Standard input is not a terminal, so no terminal is allocated for the command.");
    } else if let Ok(kind) = std::env::var("TERM") {
        command.envs.entry("TERM".to_owned()).or_insert(kind);
    }
}

/// Says what an unreachable cluster means for a running command.
pub fn explain_lost_connection(error: CliError) -> CliError {
    let CliError::Client(ClientError::Unreachable(failures)) = error else { return error };
    let why = failures.first().map_or_default(ToString::to_string);
    anyhow::anyhow!("lost the connection to the command, which terminates it: {why}").into()
}

/// Forwards standard input to the command. Returns only on a read error, so that partial input does not look complete.
async fn feed(typed: Option<Typed>, input: &ExecInput) -> CliError {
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

/// The signals and resizes that are forwarded to the command.
struct Forwarded {
    stops: Signals,
    others: Signals,
    hangup: Hangup,
    resizes: Resizes,
}

impl Forwarded {
    fn listen() -> Result<Self, CliError> {
        Ok(Self {
            stops: Signals::listen(&[Signal::Interrupt, Signal::Terminate, Signal::Quit])?,
            others: Signals::listen(&[Signal::User1, Signal::User2])?,
            hangup: Hangup::listen()?,
            resizes: Resizes::listen()?,
        })
    }

    /// Returns when this program should give up.
    async fn forward(mut self, input: &ExecInput, has_terminal: bool) -> CliError {
        let mut stops = 0;
        loop {
            let signal = tokio::select! {
                signal = self.stops.received() => {
                    stops += 1;
                    signal
                }
                signal = self.others.received() => signal,
                () = self.hangup.received() => return anyhow::anyhow!("terminating the command: the terminal was closed").into(),
                () = self.resizes.received(), if has_terminal => {
                    if let Some(size) = terminal::size() {
                        input.resize(size).await;
                    }
                    continue;
                }
            };
            if stops >= MAX_STOP_SIGNALS {
                return anyhow::anyhow!("terminating the command: received {MAX_STOP_SIGNALS} stop signals")
                    .into();
            }
            input.signal(signal.number().into()).await;
        }
    }
}
