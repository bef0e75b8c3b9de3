//! A `session` channel: a shell, a command or an SFTP server in a box.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use russh::server::{Handle, Msg};
use russh::{Channel, ChannelMsg, ChannelReadHalf, Pty};
use sandkeeper_client::v1::{Phase, SessionKind};
use sandkeeper_client::{ClientError, ExecEvent, ExecInput, ExecOutput, ExecTask, v1};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::output::{Exit, Output};
use super::reverse::Reverse;
use super::variables::{Addresses, Variables};
use super::{Target, signals};
use crate::ssh::messages::{describe, line};

/// The exit status of a session that has failed. It is also the one that `ssh` uses for its own errors.
const EXIT_FAILED: u32 = 255;
/// While a session waits for its box, the client is backpressured after this much input.
const MAX_EARLY_INPUT_BYTES: usize = 64 * 1024;
const CTRL_C: u8 = 3;
/// The pause before each wait for a suspend. A shorter session makes no such call.
const SUSPEND_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// What a client has asked a session to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::ssh) enum Request {
    Shell,
    Command(String),
    Sftp,
}

tokio::task_local! {
    static LINK: Link;
}

/// What a session needs of its connection.
#[derive(Clone)]
pub(in crate::ssh) struct Link {
    pub(in crate::ssh) addresses: Addresses,
    /// Cancelled when the client stops reading the session's standard output.
    pub(in crate::ssh) reader_gone: CancellationToken,
    pub(in crate::ssh) reverse: Arc<Reverse>,
    /// Why earlier requests of the connection were refused.
    pub(in crate::ssh) notices: Vec<String>,
}

impl Link {
    /// Runs the task of a session channel.
    pub(in crate::ssh) fn serve<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        LINK.scope(self, task)
    }
}

/// A session whose client has made its request. It ends with [`Self::run`] or [`Self::exit`].
pub(in crate::ssh) struct Session {
    input: Input,
    output: Output,
    variables: Variables,
    terminal_modes: BTreeMap<u32, u32>,
    addresses: Addresses,
    reverse: Arc<Reverse>,
}

/// A session that has not run yet, and what its client has requested.
pub(in crate::ssh) struct NewSession {
    pub(in crate::ssh) session: Session,
    pub(in crate::ssh) request: Request,
}

/// The receiving side of the channel.
struct Input {
    channel: ChannelReadHalf,
    terminal: Option<v1::TerminalSize>,
    /// What the client has sent before the command's start.
    early: BytesMut,
    has_ended: bool,
}

impl Session {
    /// Waits for the client's request, within [`Link::serve`]. Returns `None` if the channel has closed.
    pub(in crate::ssh) async fn start(channel: Channel<Msg>, connection: Handle) -> Option<NewSession> {
        let Link { addresses, reader_gone, reverse, notices } = LINK.get();
        let (channel, sender) = channel.split();
        let mut input = Input { channel, terminal: None, early: BytesMut::new(), has_ended: false };
        let mut variables = Variables::default();
        let mut modes = BTreeMap::new();
        let request = loop {
            match input.channel.wait().await? {
                ChannelMsg::RequestPty { term, col_width, row_height, terminal_modes, .. } => {
                    // russh reports an unknown mode as the end marker.
                    let known = terminal_modes.into_iter().filter(|(mode, _)| *mode != Pty::TTY_OP_END);
                    modes = known.map(|(mode, value)| (mode as u32, value)).collect();
                    input.terminal = Some(v1::TerminalSize { rows: row_height, columns: col_width });
                    if !term.is_empty() {
                        variables.set("TERM".to_owned(), term);
                    }
                }
                ChannelMsg::SetEnv { variable_name, variable_value, .. } => {
                    variables.set(variable_name, variable_value);
                }
                ChannelMsg::RequestShell { .. } => break Ok(Request::Shell),
                ChannelMsg::Exec { command, .. } => {
                    let command = String::from_utf8(command).map(Request::Command);
                    break command.map_err(|_| "the command is not valid UTF-8");
                }
                ChannelMsg::RequestSubsystem { name, .. } if name == "sftp" => break Ok(Request::Sftp),
                ChannelMsg::Close => return None,
                _ if input.is_full() => break Err("the client sent too much input before its command"),
                message => input.keep(message),
            }
        };
        let output = Output::new(sender, connection, input.terminal.is_some(), reader_gone);
        for notice in notices {
            output.stderr(&line(&notice)).await;
        }
        match request {
            Ok(request) => {
                let session = Self { input, output, variables, terminal_modes: modes, addresses, reverse };
                Some(NewSession { session, request })
            }
            Err(reason) => {
                output.finish(fail(&output, reason).await).await;
                None
            }
        }
    }

    pub(in crate::ssh) fn has_terminal(&self) -> bool {
        self.input.terminal.is_some()
    }

    pub(in crate::ssh) fn output(&self) -> Output {
        self.output.clone()
    }

    /// Completes when the client closes the channel, sends a signal, or types Ctrl-C. Other input is kept for
    /// [`Self::run`]. It is cancel safe.
    pub(in crate::ssh) async fn interrupted(&mut self) {
        let input = &mut self.input;
        while !input.is_full() {
            match input.channel.wait().await {
                Some(ChannelMsg::Close | ChannelMsg::Signal { .. }) | None => return,
                Some(ChannelMsg::Data { data }) if input.terminal.is_some() && data.contains(&CTRL_C) => {
                    return;
                }
                Some(message) => input.keep(message),
            }
        }
        std::future::pending().await
    }

    /// Runs the request in a box until it exits or the client leaves, and closes the channel.
    ///
    /// # Errors
    /// If the command did not start. The session is then unchanged.
    pub(in crate::ssh) async fn run(
        &mut self,
        target: &Target,
        request: &Request,
    ) -> Result<(), ClientError> {
        let (session, command) = match request {
            Request::Shell => (SessionKind::Shell, Vec::new()),
            Request::Command(line) => (SessionKind::Shell, vec![line.clone()]),
            Request::Sftp => {
                self.input.terminal = None;
                (SessionKind::Sftp, Vec::new())
            }
        };
        let mut envs = self.variables.passed();
        envs.extend(self.addresses.variables());
        // Clients treat a refusal of the agent as fatal, or hide it, so the session runs without one and reports why.
        let agent = match request {
            Request::Sftp => Ok(None),
            Request::Shell | Request::Command(_) => Box::pin(self.reverse.agent_socket(target)).await,
        };
        if let Ok(Some(path)) = &agent {
            envs.insert("SSH_AUTH_SOCK".to_owned(), path.clone());
        }
        let command = v1::ExecCommand {
            command,
            envs,
            terminal_modes: self.terminal_modes.clone(),
            terminal: self.input.terminal,
            stdin: true,
            session: session.into(),
            ..v1::ExecCommand::default()
        };
        let exec = target.client.exec(target.sandbox.clone(), ExecTask::Command(command)).await?;
        if let Err(reason) = agent {
            self.output.stderr(&line(&format!("your SSH agent is not forwarded: {reason}"))).await;
        }
        let (to_box, from_box) = exec.split();
        let until_exit = async {
            tokio::select! {
                exit = relay_output(from_box, &to_box, &self.output, target) => exit,
                () = Box::pin(until_suspended_manually(target)) => {
                    Some(fail(&self.output, "the box was suspended; log in again to resume it").await)
                }
            }
        };
        let exit = tokio::select! {
            exit = Box::pin(until_exit) => exit,
            () = self.input.relay(&to_box) => None,
        };
        if let Some(exit) = exit {
            self.output.finish(exit).await;
        }
        Ok(())
    }

    /// Ends a session that the gateway has served itself.
    pub(in crate::ssh) async fn exit(self, code: u32) {
        let Self { input, output, .. } = self;
        drop(input);
        output.finish(Exit::Status(code)).await;
    }
}

impl Input {
    fn is_full(&self) -> bool {
        self.early.len() >= MAX_EARLY_INPUT_BYTES
    }

    /// Remembers a message that arrives before the command's start.
    fn keep(&mut self, message: ChannelMsg) {
        match message {
            ChannelMsg::Data { data } => self.early.extend_from_slice(&data),
            ChannelMsg::Eof => self.has_ended = true,
            ChannelMsg::WindowChange { col_width, row_height, .. } if self.terminal.is_some() => {
                self.terminal = Some(v1::TerminalSize { rows: row_height, columns: col_width });
            }
            _ => {}
        }
    }

    /// Passes input to the command until the channel closes. Input for a command that has exited is discarded.
    async fn relay(&mut self, to_box: &ExecInput) {
        let is_terminal = self.terminal.is_some();
        to_box.write(std::mem::take(&mut self.early).freeze()).await;
        let mut early_end = self.has_ended.then_some(ChannelMsg::Eof);
        loop {
            let message = match early_end.take() {
                Some(end) => Some(end),
                None => self.channel.wait().await,
            };
            match message {
                Some(ChannelMsg::Data { data }) => _ = to_box.write(data).await,
                // As with sshd, a terminal stays open.
                Some(ChannelMsg::Eof) if !is_terminal => _ = to_box.end().await,
                Some(ChannelMsg::WindowChange { col_width, row_height, .. }) if is_terminal => {
                    to_box.resize(v1::TerminalSize { rows: row_height, columns: col_width }).await;
                }
                Some(ChannelMsg::Signal { signal }) => {
                    if let Some(number) = signals::number(&signal) {
                        to_box.signal(number).await;
                    }
                }
                Some(ChannelMsg::Close) | None => return,
                Some(_) => {}
            }
        }
    }
}

/// Passes the command's output to the client. Returns `None` if the connection has closed.
async fn relay_output(
    mut from_box: ExecOutput,
    to_box: &ExecInput,
    output: &Output,
    target: &Target,
) -> Option<Exit> {
    let mut is_stdout_open = true;
    let code = loop {
        let is_open = match from_box.next().await {
            Ok(ExecEvent::Stdout(data)) => {
                let is_open = output.write_stdout(data).await;
                // The supervisor closes the pipe. One of an earlier release delivers the signal, so it follows a write.
                if output.is_pipe_broken() && is_stdout_open {
                    is_stdout_open = false;
                    to_box.signal(signals::PIPE).await;
                }
                is_open
            }
            Ok(ExecEvent::Stderr(data)) => output.write_stderr(data).await,
            Ok(ExecEvent::Exited(code)) => break code,
            Err(error) => {
                let reason = format!("lost the connection to the box: {}", describe(&error));
                return Some(fail(output, &reason).await);
            }
        };
        if !is_open {
            return None;
        }
    };
    let end = from_box.usage().map(v1::ProcessUsage::sandbox_end);
    if let Some(cause) = end.filter(|end| *end != v1::SandboxEnd::Stopped).and_then(v1::SandboxEnd::cause) {
        return Some(
            fail(output, &format!("the box has stopped: the command was killed because {cause}")).await,
        );
    }
    let Some(usage) = from_box.usage().filter(|usage| usage.signal != 0 || usage.sandbox_end != 0) else {
        return Some(Exit::Status(code as u32));
    };
    // The agent reports a kill without a duration if the sandbox has ended under the command.
    let could_be_stop = matches!(usage.signal, signals::HUP | signals::KILL | signals::TERM);
    if usage.sandbox_end != 0 || usage.wall_time.is_none() || (could_be_stop && has_stopped(target).await) {
        return Some(
            fail(output, "the box has stopped, or is moving to another machine; log in again").await,
        );
    }
    if usage.limit() == v1::ProcessLimit::Memory {
        output.stderr("sandkeeper: the command was killed because the box ran out of memory\n").await;
    }
    Some(Exit::Signal(usage.signal))
}

/// Completes when the box is suspended, unless its idle policy did that: the connection then wakes it again.
async fn until_suspended_manually(target: &Target) {
    loop {
        sleep(SUSPEND_CHECK_PAUSE).await;
        let reached = target.client.wait(target.sandbox.clone(), [Phase::Suspended]).await;
        let sandbox = reached.ok().and_then(|reached| reached.sandbox);
        if sandbox.is_some_and(|sandbox| sandbox.phase() == Phase::Suspended && !sandbox.idle_timed_out) {
            return;
        }
    }
}

async fn has_stopped(target: &Target) -> bool {
    match target.client.get(target.sandbox.clone(), v1::ReadOptions::default()).await {
        Ok(found) => {
            found.sandbox.is_none_or(|sandbox| !matches!(sandbox.phase(), Phase::Running | Phase::Lost))
        }
        Err(error) => error.code() == Some(sandkeeper_client::Code::NotFound),
    }
}

async fn fail(output: &Output, reason: &str) -> Exit {
    output.stderr(&line(reason)).await;
    Exit::Status(EXIT_FAILED)
}
