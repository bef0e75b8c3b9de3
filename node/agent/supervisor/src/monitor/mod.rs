//! A monitor: the process that runs one command and relays its streams.
//!
//! It lives until the command has exited, its callers have all of its output, and no background process holds its pipes.

mod caller;
mod command;
mod session;
mod stdio;
mod tail;

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::SignalFd;
use rustix::event::{PollFd, PollFlags};
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::{self, TunnelFailureKind};
use sandkeeper_system::unix_time;

use self::caller::Caller;
use self::command::{Command, Started};
use self::stdio::{MAX_PIPE_BYTES, Stdio};
use self::tail::{Stream, Tail};
use crate::autostart::Records;
use crate::config::Config;
use crate::connection::Connection;
use crate::control::{Control, Received, Report};
use crate::message::Failure;
use crate::peer::Peer;
use crate::{frame, system};

/// How many callers can be attached to one process.
const MAX_CALLERS: usize = 16;
/// How many messages are read from one caller before the others get a turn.
const INPUTS_PER_TURN: usize = 64;
/// After a command has exited, its background processes may hold its pipes. The output ends when the monitor has waited
/// this long for more, or when a stream has delivered [`MAX_PIPE_BYTES`]. See [`Monitor::awaits_eof`] for sessions.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// Docker's daemon waits this long for the output of background processes. containerd closes their pipes as much later.
const DOCKER_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A command to run.
pub(crate) struct Start {
    pub(crate) task: v1::StartTask,
    /// The kind of failure for an unknown user. `ExecCommand` keeps that of release 0.1.0.
    pub(crate) user_error: TunnelFailureKind,
    /// The description of the process, as far as it is known before the start.
    pub(crate) process: v1::Process,
    pub(crate) control: Control,
}

/// Runs a command for the caller at `stream`.
pub(crate) fn run(start: Start, stream: UnixStream, config: &Config) {
    let Start { task, user_error, mut process, control } = start;
    // A process that starts from its record has no caller, so its failure shows only in the list of processes.
    let is_restart = process.autostart && !task.autostart;
    let start = |task| Command::start(task, user_error, config, &mut process);
    let started = system::signal_fd(&SigSet::from(Signal::SIGCHLD))
        .map_err(|error| Failure::cannot_start("cannot watch for the command's exit", error))
        .and_then(|exits| Ok((exits, Records::new(config).record(task, start)?)));
    let (exits, Started { command, stdio }) = match started {
        Ok(started) => started,
        Err(failure) => {
            if is_restart {
                report_failed_start(process, &failure, &control);
            }
            // This frees the process's name before the caller can retry.
            drop(control);
            let _ = Connection::new(stream).send_message(&failure.into());
            return;
        }
    };
    let mut monitor = Monitor::new(process, Tail::default());
    if command.as_docker {
        monitor.drain_time = DOCKER_DRAIN_TIMEOUT;
    }
    monitor.command = Some(command);
    monitor.exits = Some(exits);
    monitor.stdio = stdio;
    monitor.control = Some(control);
    monitor.report(None, None);
    monitor.attach(stream, Some(0));
    monitor.run();
}

/// Lists a process that has no caller as exited, with the exit code of a shell and the reason as its output.
fn report_failed_start(mut process: v1::Process, failure: &Failure, control: &Control) {
    process.pid = std::process::id() as i32;
    process.start_time = unix_time::now_nanos();
    process.exit_code = Some(if failure.kind == TunnelFailureKind::ProgramNotFound { 127 } else { 126 });
    let mut tail = Tail::default();
    tail.push(Stream::Stderr, format!("sandkeeper: {}\n", failure.reason).as_bytes());
    let report = Report { process, output_bytes: Some(tail.end()), group: None };
    let _ = control.send(&report, tail.save().ok().as_ref().map(AsFd::as_fd));
}

/// Sends the saved output and the exit of a process whose monitor has finished.
pub(crate) fn replay(
    process: v1::Process,
    output: Option<&File>,
    end: u64,
    offset: Option<u64>,
    stream: UnixStream,
) {
    match Tail::load(output, end) {
        Ok(tail) => {
            let mut monitor = Monitor::new(process, tail);
            monitor.output_ended = true;
            monitor.attach(stream, offset);
            monitor.run();
        }
        Err(error) => {
            let failure = Failure::cannot_start("cannot read the saved output", error);
            let _ = Connection::new(stream).send_message(&failure.into());
        }
    }
}

struct Monitor<'a> {
    process: v1::Process,
    /// `None` in a replay.
    command: Option<Command<'a>>,
    /// Reports the exits of children. `None` in a replay.
    exits: Option<SignalFd>,
    stdio: Stdio,
    /// `None` once the server has closed it.
    control: Option<Control>,
    callers: Vec<Caller>,
    next_caller: u64,
    /// The output of a detached process. Other processes send theirs straight to their one caller.
    tail: Tail,
    /// What is left of [`DRAIN_TIMEOUT`].
    drain_time: Duration,
    /// All further output is discarded.
    output_ended: bool,
    /// When the pipes that background processes hold are closed.
    close_at: Option<Instant>,
    buffer: Vec<u8>,
}

impl Monitor<'_> {
    fn new(process: v1::Process, tail: Tail) -> Self {
        Self {
            process,
            command: None,
            exits: None,
            stdio: Stdio::default(),
            control: None,
            callers: Vec::new(),
            next_caller: 0,
            tail,
            drain_time: DRAIN_TIMEOUT,
            output_ended: false,
            close_at: None,
            buffer: Vec::with_capacity(frame::MAX_DATA_BYTES),
        }
    }

    /// Every step does what it can without blocking, so it does not matter which descriptor ends the wait.
    fn run(mut self) {
        loop {
            self.send_output();
            if self.close_at.is_some_and(|at| at <= Instant::now()) {
                self.close_at = None;
                self.stdio.outputs.clear();
            }
            let will_kill = self.command.as_ref().is_some_and(|command| command.kill_at().is_some());
            let is_idle = self.callers.is_empty() && self.stdio.outputs.is_empty() && self.control.is_none();
            if self.output_ended && is_idle && !will_kill {
                return;
            }
            let hung_up = self.wait();
            self.update_command();
            self.read_control();
            self.read_input(&hung_up);
            self.read_output();
        }
    }

    /// Returns the callers that have disconnected.
    fn wait(&mut self) -> Vec<u64> {
        let has_capacity = !self.stdio.input.is_full();
        let mut fds: Vec<_> = self
            .callers
            .iter()
            .map(|caller| caller.peer.poll_fd(has_capacity && caller.accepts_input()))
            .collect();
        let mut deadlines = Vec::from_iter(self.close_at);
        fds.extend(self.exits.as_ref().map(|exits| PollFd::new(exits, PollFlags::IN)));
        deadlines.extend(self.command.as_ref().and_then(Command::kill_at));
        fds.extend(self.control.as_ref().map(|control| PollFd::new(control, PollFlags::IN)));
        fds.extend(self.stdio.input.poll_fd());
        // The deadlines come first. One that passed after the check for backpressure would be missed.
        deadlines.extend(self.stall_deadline());
        let reads_output = !self.is_backpressured();
        if reads_output {
            fds.extend(self.stdio.outputs.iter().map(stdio::OutputPipe::poll_fd));
        }
        let began = Instant::now();
        let is_draining =
            reads_output && self.process.exit_code.is_some() && !self.output_ended && !self.awaits_eof();
        if is_draining {
            deadlines.push(began + self.drain_time);
        }
        let events = system::wait(&mut fds, deadlines.into_iter().min());
        if is_draining {
            self.drain_time = self.drain_time.saturating_sub(began.elapsed());
        }
        let closed = PollFlags::HUP | PollFlags::ERR;
        let callers = self.callers.iter().zip(events);
        callers.filter(|(_, events)| events.intersects(closed)).map(|(caller, _)| caller.id).collect()
    }

    /// Whether this is a session without a terminal that ends with its caller.
    fn is_piped_session(&self) -> bool {
        let is_session = self.command.as_ref().is_some_and(Command::is_session);
        is_session && !self.process.terminal && !self.process.detached
    }

    /// As with sshd, the output of a session without a terminal ends only when no process holds its pipes.
    fn awaits_eof(&self) -> bool {
        self.is_piped_session() && !self.stdio.outputs.is_empty()
    }

    /// Until when the callers of a detached process can block it.
    fn stall_deadline(&self) -> Option<Instant> {
        let callers = self.callers.iter().filter(|_| !self.output_ended);
        callers.filter_map(|caller| caller.blocks_until(&self.tail)).max()
    }

    fn is_backpressured(&self) -> bool {
        if self.process.detached {
            return self.stall_deadline().is_some();
        }
        !self.output_ended && self.callers.iter().any(|caller| caller.peer.queued() >= frame::MAX_DATA_BYTES)
    }

    fn update_command(&mut self) {
        let Some(command) = &mut self.command else { return };
        let Some(exits) = &self.exits else { return };
        while let Ok(Some(_)) = exits.read_signal() {}
        command.update();
        if self.process.exit_code.is_none()
            && let Some(exit) = command.result()
        {
            self.process.exit_code = Some(exit.exit_code);
            self.process.usage = exit.usage;
            // A kill without a duration means that the supervisor has gone, and probably the sandbox with it.
            if let Some(usage) =
                self.process.usage.as_mut().filter(|usage| usage.signal != 0 && self.control.is_none())
            {
                usage.wall_time = None;
            }
            self.report(None, None);
            if self.is_piped_session() {
                // A background process that reads the input would otherwise hold the output for ever.
                self.stdio.input.close();
            }
        }
    }

    fn read_control(&mut self) {
        while let Some(control) = &self.control {
            match control.receive::<v1::AttachTask>() {
                Received::Message(task, Some(stream)) => self.attach(stream.into(), task.offset),
                Received::Message(_, None) => {}
                Received::Nothing => return,
                Received::Closed => {
                    // If the command still runs, the server has died, and nobody could reach the command again.
                    self.control = None;
                    self.abandon();
                }
            }
        }
    }

    fn attach(&mut self, stream: UnixStream, offset: Option<u64>) {
        if self.callers.len() >= MAX_CALLERS {
            let mut peer = Peer::new(stream);
            let reason = format!("cannot attach: the process already has {MAX_CALLERS} callers");
            peer.fail(Failure::new(TunnelFailureKind::TooMany, reason));
            peer.flush();
            return;
        }
        self.next_caller += 1;
        self.callers.push(Caller::new(self.next_caller, stream, &self.process, &self.tail, offset));
    }

    fn abandon(&mut self) {
        if let Some(command) = &mut self.command {
            command.abandon();
            if command.is_session() {
                self.stdio.finish();
            }
        }
    }

    fn read_input(&mut self, hung_up: &[u64]) {
        let is_piped_session = self.is_piped_session();
        for caller in &mut self.callers {
            for _ in 0..INPUTS_PER_TURN {
                if self.stdio.input.is_full() || !caller.accepts_input() {
                    if hung_up.contains(&caller.id) {
                        caller.peer.disconnect();
                    }
                    break;
                }
                let Some(v1::ExecInput { input }) = caller.peer.receive() else { break };
                match (input, &self.command) {
                    (Some(Input::Stdin(data)), _) => self.stdio.input.push(data, Some(caller.id)),
                    // A lost caller also ends the input, and a Ctrl-D would submit the line that it was typing.
                    (Some(Input::EndOfStdin(_)), Some(command))
                        if command.is_session() && self.process.terminal => {}
                    (Some(Input::EndOfStdin(_)), _) => {
                        self.stdio.end_input();
                        self.process.stdin = self.process.terminal;
                    }
                    (Some(Input::Resize(size)), _) => self.stdio.resize(size),
                    // The reader of a session's output has gone. As with sshd, only a process that writes gets the signal.
                    (Some(Input::Signal(number)), _)
                        if is_piped_session && number == Signal::SIGPIPE as i32 =>
                    {
                        self.stdio.close_stdout();
                    }
                    (Some(Input::Signal(number)), Some(command)) => command.signal(number),
                    (Some(Input::Signal(_) | Input::CellStarted(_) | Input::CellEnded(_)) | None, _) => {}
                }
            }
        }
        self.stdio.input.flush(|id, length| {
            if let Some(caller) = self.callers.iter_mut().find(|caller| caller.id == id) {
                caller.acknowledge(length);
            }
        });
    }

    fn read_output(&mut self) {
        let has_exited = self.process.exit_code.is_some();
        // Whether every stream has delivered all that the command itself wrote.
        let mut is_drained = has_exited;
        let mut index = 0;
        while index < self.stdio.outputs.len() {
            if self.is_backpressured() {
                // The other stream goes first next time.
                self.stdio.outputs.rotate_left(index);
                return;
            }
            let pipe = &mut self.stdio.outputs[index];
            let is_open = pipe.read(&mut self.buffer);
            if !is_open {
                self.stdio.close_output(index);
                continue;
            }
            index += 1;
            if has_exited {
                pipe.bytes_after_exit = pipe.bytes_after_exit.saturating_add(self.buffer.len());
            }
            let is_silent = self.buffer.is_empty() && self.drain_time.is_zero();
            is_drained &= is_silent || pipe.bytes_after_exit >= MAX_PIPE_BYTES;
            if self.buffer.is_empty() || self.output_ended {
                continue;
            }
            if self.process.detached {
                self.tail.push(pipe.stream, &self.buffer);
            } else if let Some(caller) = self.callers.first_mut() {
                let data = Bytes::from(std::mem::take(&mut self.buffer));
                caller.peer.send(pipe.stream.output(data.clone()));
                // The peer keeps no reference, so this is the same allocation.
                self.buffer = data.into();
                self.buffer.reserve_exact(frame::MAX_DATA_BYTES.saturating_sub(self.buffer.len()));
            }
        }
        if is_drained && !self.output_ended && !self.awaits_eof() {
            self.output_ended = true;
            self.stdio.finish();
            if self.command.as_ref().is_some_and(|command| command.as_docker) && !self.process.detached {
                self.close_at = Some(Instant::now() + DOCKER_DRAIN_TIMEOUT);
            }
            // Without the file, later callers get only the exit.
            let saved = (self.tail.end() > 0).then(|| self.tail.save().ok()).flatten();
            self.report(Some(self.tail.end()), saved.as_ref());
        }
    }

    fn send_output(&mut self) {
        let exit_code = self.process.exit_code.filter(|_| self.output_ended);
        let exit = exit_code.map(|exit_code| v1::ExecExited { exit_code, usage: self.process.usage });
        for caller in &mut self.callers {
            caller.send(&self.tail, exit.as_ref());
        }
        let had_callers = !self.callers.is_empty();
        self.callers.retain(|caller| !caller.is_finished());
        if had_callers && self.callers.is_empty() && !self.process.detached {
            if self.is_piped_session() {
                // As with sshd, the command continues, and gets SIGPIPE if it writes.
                self.stdio.outputs.clear();
            } else {
                // Signal first, so that the command does not treat its input as complete.
                self.abandon();
            }
            self.stdio.input.close();
        }
    }

    fn report(&mut self, output_bytes: Option<u64>, output: Option<&File>) {
        let group = self.command.as_ref().and_then(|command| command.group);
        let report = Report { process: self.process.clone(), output_bytes, group };
        let Some(control) = &self.control else { return };
        // A closed socket also tells the server that this monitor is done.
        let sent = control.send(&report, output.map(AsFd::as_fd));
        if sent.is_err() && output_bytes.is_some() {
            self.control = None;
        }
    }
}
