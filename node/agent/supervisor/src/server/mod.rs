//! The server: the supervisor's first process.
//!
//! Its death ends the sandbox, so it does as little as possible. It never blocks, handles no output, and treats no
//! error after the start as fatal.

mod helpers;
mod job;
mod listener;
mod shutdown;
mod table;
mod variables;

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Instant;
use std::{fmt, io};

use fork::{Fork, Signal, fork};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal::SIGCHLD};
use nix::sys::signalfd::SignalFd;
use nix::unistd::dup2_stderr;
use rustix::event::{PollFd, PollFlags};
use rustix::process::{WaitOptions, wait};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::socket_task::Operation as SocketOperation;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use self::helpers::Helpers;
use self::job::Job;
use self::listener::Listener;
use self::shutdown::Shutdown;
use self::table::{Entry, State, Table};
use self::variables::Variables;
use crate::config::Config;
use crate::control::Control;
use crate::files::NewWatcher;
use crate::message::{self, Failure};
use crate::peer::Peer;
use crate::sockets::NewListener;
use crate::spawn::{Launch, Program};
use crate::{monitor, system, tree};

/// How many connections may be sending their task or reading a response. One more closes the oldest. In a virtual
/// machine, a whole burst of commands can connect before the first task arrives.
const MAX_CONNECTIONS: usize = MAX_CHILDREN;
/// How many monitors and file tasks can exist at once.
const MAX_CHILDREN: usize = 1536;
/// How many signals and exits are handled before connections get a turn.
const EVENTS_PER_TURN: usize = 256;
/// With all words of their commands, these stay within the agent's limit of entries in a message.
const PROCESSES_PER_RESULT: usize = 32;

/// Why a supervisor or its workload did not start.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StartError {
    /// The workload's program does not exist.
    pub program_not_found: bool,
    /// What failed, and why.
    pub reason: String,
}

impl fmt::Display for StartError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.reason)
    }
}

impl std::error::Error for StartError {}

/// Starts the workload, calls `on_started`, and serves tasks until the workload exits. Returns its exit code, or 128 plus
/// the number of the signal that killed it. Without a workload, it returns only an error.
///
/// The calling process must have one thread, and own no descriptor above standard error except `listener`: they are closed
/// after `on_started`. The workload writes both of its streams to standard output. Standard error then becomes a copy of that.
pub fn serve(config: Config, listener: UnixListener, on_started: impl FnOnce()) -> Result<u8, StartError> {
    // The workload may ask for the variables at once.
    let mut variables = Variables::default();
    variables.update(&config);
    let started =
        start(&config, &listener, &variables, on_started).map_err(|Failure { kind, reason, .. }| {
            StartError { program_not_found: kind == TunnelFailureKind::ProgramNotFound, reason }
        });
    let (workload, signals) = started?;
    let table = Table::new(tree::needs_marker(&config));
    let mut server = Server {
        config,
        workload,
        signals,
        listener: Listener::new(listener),
        connections: VecDeque::new(),
        table,
        watchers: Helpers::watchers(),
        listeners: Helpers::listeners(),
        variables,
        children: BTreeSet::new(),
        exit_code: None,
        shutdown: Shutdown::default(),
    };
    match server.run() {
        End::WorkloadExited(code) => Ok(code),
        End::Forked(job, stream) => {
            job.run(stream, &server.into_config().refreshed());
            std::process::exit(0)
        }
    }
}

/// Returns the workload's process id, and the descriptor that reports signals.
fn start(
    config: &Config,
    listener: &UnixListener,
    variables: &Variables,
    on_started: impl FnOnce(),
) -> Result<(Option<i32>, SignalFd), Failure> {
    let failed = |error: io::Error| Failure::cannot_start("cannot set up the supervisor", error);
    system::block_signals().map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    // gVisor may lack this.
    let _ = prctl::set_child_subreaper(!config.as_docker);
    let spawn = |command: &[String]| {
        let stdin = system::null().map_err(failed)?;
        let stdout = io::stdout();
        let program = Program {
            command,
            launch: Launch::Program,
            envs: &config.envs,
            working_dir: &config.working_dir,
            user: config.user.as_ref(),
            data_limit: config.data_limit,
            job: None,
            oom_score_adj: config.workload_oom_score_adj,
            stdio: [stdin.as_fd(), stdout.as_fd(), stdout.as_fd()],
            terminal: false,
            close_inherited: true,
            needs_format: false,
            group: None,
        };
        program.spawn()
    };
    let workload = config.workload.as_deref().filter(|_| !config.pauses()).map(spawn).transpose()?;
    on_started();
    if config.workload.is_some() {
        dup2_stderr(io::stdout()).map_err(io::Error::from).map_err(failed)?;
    }
    let kept: Vec<_> = variables.listener_fd().into_iter().chain([listener.as_raw_fd()]).collect();
    system::close_others(&kept);
    Ok((workload, system::signal_fd(&SigSet::all()).map_err(failed)?))
}

#[expect(clippy::large_enum_variant, reason = "a process ends its loop once")]
enum End {
    WorkloadExited(u8),
    /// This process is a new child, and has a caller to serve.
    Forked(Job, UnixStream),
}

struct Server {
    config: Config,
    workload: Option<i32>,
    signals: SignalFd,
    listener: Listener,
    /// Oldest first. One with queued frames is reading its response; any other has not sent its task yet.
    connections: VecDeque<Peer>,
    table: Table,
    watchers: Helpers,
    listeners: Helpers,
    variables: Variables,
    /// The process ids of monitors and file tasks.
    children: BTreeSet<i32>,
    /// Set once the workload has exited. Only a shutdown keeps the server running after that.
    exit_code: Option<u8>,
    shutdown: Shutdown,
}

impl Server {
    /// Closes all descriptors of the server.
    fn into_config(self) -> Config {
        self.config
    }

    fn run(&mut self) -> End {
        let _ = self.listener.reserve();
        for task in self.table.load_records(&self.config) {
            // These processes have no caller, so the other end is closed.
            if let Ok((stream, _)) = UnixStream::pair()
                && let Ok(Some(job)) = self.start_command(task, TunnelFailureKind::NotFound)
            {
                return End::Forked(job, stream);
            }
        }
        let mut may_have_exits = true;
        loop {
            let paused_until = self.variables.is_paused().then(|| Instant::now() + system::RETRY_DELAY);
            let at_once = may_have_exits.then(Instant::now);
            let deadlines = [at_once, self.listener.retry_at(), paused_until, self.shutdown.next_check()];
            let deadline = deadlines.into_iter().flatten().min();
            let mut fds = vec![PollFd::new(&self.signals, PollFlags::IN), self.listener.poll_fd()];
            fds.extend(self.connections.iter().map(|peer| peer.poll_fd(peer.queued() == 0)));
            fds.extend(self.table.controls().map(|(_, control)| PollFd::new(control, PollFlags::IN)));
            let for_tasks = fds.len();
            fds.extend(self.variables.poll_fds());
            let events = system::wait(&mut fds, deadline);

            // The events are in the order of `fds`: signals, the listener, connections, controls, and then the variables.
            let controls = self.table.controls().zip(&events[2 + self.connections.len()..]);
            let ready: Vec<_> =
                controls.filter(|(_, events)| !events.is_empty()).map(|((id, _), _)| id).collect();
            for id in ready {
                self.table.read_reports(id);
            }
            if !events[0].is_empty() || may_have_exits {
                self.forward_signals();
                may_have_exits = self.reap();
            }
            if (!events[1].is_empty() || self.listener.retry_at().is_some())
                && let Some(stream) = self.listener.accept()
            {
                if self.connections.len() >= MAX_CONNECTIONS {
                    self.connections.pop_front();
                }
                self.connections.push_back(Peer::new(stream));
            }
            if paused_until.is_some() || events[for_tasks..].iter().any(|events| !events.is_empty()) {
                self.variables.serve(&self.config);
            }
            if let Some((job, stream)) = self.serve_connections() {
                return End::Forked(job, stream);
            }
            // This comes last, because a thawed sandbox gets its signal together with the request to shut down.
            self.shutdown.update();
            if !self.shutdown.is_waiting()
                && let Some(code) = self.exit_code
            {
                return End::WorkloadExited(code);
            }
        }
    }

    /// Forwards signals to the workload, or ends [`crate::PAUSE`].
    fn forward_signals(&mut self) {
        for _ in 0..EVENTS_PER_TURN {
            let Ok(Some(received)) = self.signals.read_signal() else { break };
            let number = received.ssi_signo as i32;
            if self.config.pauses() && crate::ends_pause(&received) {
                self.exit_code = Some(0);
            }
            if number != SIGCHLD as i32
                && let Some(workload) = self.workload
                && let Some(signal) = tree::signal(number)
            {
                tree::signal_process(workload, signal);
            }
        }
    }

    /// Reaps children. Returns whether more may have exited.
    fn reap(&mut self) -> bool {
        for _ in 0..EVENTS_PER_TURN {
            let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) else {
                return false;
            };
            let pid = pid.as_raw_nonzero().get();
            if status.stopped() {
                // A stopped monitor would not enforce its timeout.
                if self.children.contains(&pid) {
                    tree::signal_process(pid, Signal::CONT);
                }
            } else if Some(pid) == self.workload {
                self.workload = None;
                self.exit_code = Some(system::exit_code(status) as u8);
            } else {
                self.children.remove(&pid);
            }
        }
        true
    }

    /// Gives every connection a turn. Returns a job only in a new child.
    fn serve_connections(&mut self) -> Option<(Job, UnixStream)> {
        for _ in 0..self.connections.len() {
            let mut peer = self.connections.pop_front()?;
            if peer.queued() == 0 {
                let Some(v1::ExecTask { task, claim_envs, .. }) = peer.receive() else {
                    if !peer.is_gone() {
                        self.connections.push_back(peer);
                    }
                    continue;
                };
                // The caller was told that the task failed, for example because the sandbox was frozen for too long.
                if peer.has_hung_up() {
                    continue;
                }
                if let Some(Task::ShutDown(_)) = task {
                    self.table.refresh();
                    self.shutdown.begin(self.table.running(), peer, self.config.workload.is_some());
                    continue;
                }
                // A command would be killed at once. Its caller learns that the sandbox is not running.
                if self.exit_code.is_some() {
                    continue;
                }
                self.variables.on_task(&self.config, claim_envs);
                match self.dispatch(task, &mut peer) {
                    Ok(Some(job)) => return Some((job, peer.into_stream())),
                    Ok(None) => {}
                    Err(failure) => peer.fail(failure),
                }
            }
            peer.flush();
            if peer.queued() > 0 && !peer.is_gone() {
                self.connections.push_back(peer);
            }
        }
        None
    }

    /// Queues a response, or hands the connection to another process. Returns a job only in a new child.
    fn dispatch(&mut self, task: Option<Task>, peer: &mut Peer) -> Result<Option<Job>, Failure> {
        let processes = match task {
            Some(Task::Command(command)) => {
                let task = v1::StartTask { command: Some(command), ..Default::default() };
                return self.start_command(task, TunnelFailureKind::CanNotStart);
            }
            Some(Task::Start(task)) => return self.start_command(task, TunnelFailureKind::NotFound),
            Some(Task::Attach(task)) => return self.attach(&task, peer),
            Some(Task::File(v1::FileOperation {
                path,
                user,
                privileged,
                operation: Some(Operation::CreateWatcher(options)),
            })) => {
                return self.start_watcher(path, user, privileged, options);
            }
            Some(Task::File(v1::FileOperation {
                operation: Some(Operation::PollWatcher(watcher)), ..
            })) => {
                return self.watchers.hand_over(&watcher.watcher_id, &watcher, peer).map(|()| None);
            }
            Some(Task::File(v1::FileOperation {
                operation: Some(Operation::RemoveWatcher(watcher)),
                ..
            })) => {
                self.watchers.remove(&watcher.watcher_id)?;
                Vec::new()
            }
            Some(task @ (Task::File(_) | Task::ReadFiles(_) | Task::WriteFiles(_))) => {
                return self.fork_for(Job::Files(task));
            }
            Some(Task::Socket(task)) => return self.serve_socket(task, peer),
            Some(Task::ListProcesses(_)) => self.table.list(),
            Some(Task::Signal(task)) => {
                // Signalling a tree scans /proc, which needs descriptors even when none are left.
                self.listener.release();
                let signalled = self.table.signal(&task);
                let _ = self.listener.reserve();
                vec![signalled?]
            }
            Some(
                Task::Connect(_)
                | Task::Stats(_)
                | Task::Job(_)
                | Task::Build(_)
                | Task::BuildLog(_)
                | Task::EgressLog(_)
                | Task::ShutDown(_)
                | Task::Commit(_)
                | Task::CommitLayer(_),
            )
            | None => return Err(Failure::not_supported()),
        };
        peer.send(message::started(None, 0));
        for processes in processes.chunks(PROCESSES_PER_RESULT) {
            peer.send(Output::Result(v1::TaskResult { processes: processes.to_vec(), ..Default::default() }));
        }
        peer.send(message::exited(0));
        Ok(None)
    }

    fn start_command(
        &mut self,
        task: v1::StartTask,
        user_error: TunnelFailureKind,
    ) -> Result<Option<Job>, Failure> {
        let process = self.table.admit(&task)?;
        let (ours, control) = self.control_pair("cannot start a command")?;
        let Some(monitor) = self.fork()? else {
            return Ok(Some(Job::Command(monitor::Start { task, user_error, process, control })));
        };
        self.table.insert(process, monitor, ours);
        Ok(None)
    }

    fn start_watcher(
        &mut self,
        path: String,
        user: String,
        privileged: bool,
        options: v1::WatchOperation,
    ) -> Result<Option<Job>, Failure> {
        let id = self.watchers.admit()?;
        let (ours, control) = self.control_pair("cannot start a watcher")?;
        if self.fork()?.is_none() {
            return Ok(Some(Job::Watcher(NewWatcher { id, path, user, privileged, options, control })));
        }
        self.watchers.insert(id, ours);
        Ok(None)
    }

    fn serve_socket(&mut self, task: v1::SocketTask, peer: &Peer) -> Result<Option<Job>, Failure> {
        match task.operation.ok_or_else(Failure::not_supported)? {
            SocketOperation::Accept(accept) => {
                self.listeners.hand_over(&accept.listener_id, &accept, peer).map(|()| None)
            }
            operation @ (SocketOperation::ConnectHost(_) | SocketOperation::ConnectPath(_)) => {
                self.fork_for(Job::Connection(operation))
            }
            operation => {
                let id = self.listeners.admit()?;
                let (ours, control) = self.control_pair("cannot listen")?;
                if self.fork()?.is_none() {
                    return Ok(Some(Job::Listener(NewListener { id, operation, control })));
                }
                self.listeners.insert(id, ours);
                Ok(None)
            }
        }
    }

    fn attach(&mut self, task: &v1::AttachTask, peer: &Peer) -> Result<Option<Job>, Failure> {
        let failed = |error: io::Error| Failure::cannot_start("cannot attach", error);
        let Entry { process, state } = self.table.find(task.process.as_ref())?;
        if !process.detached {
            let reason = format!("cannot attach to process {}: it is not detached", process.process_id);
            return Err(Failure::new(TunnelFailureKind::Invalid, reason));
        }
        match state {
            State::Monitored { control, .. } => {
                control.send(task, Some(peer.as_fd())).map_err(|error| {
                    Failure::new(TunnelFailureKind::TooMany, format!("cannot attach now: {error}"))
                })?;
                Ok(None)
            }
            State::Finished { output, output_bytes } => {
                let job = Job::Replay {
                    process: process.clone(),
                    output: output.as_ref().map(File::try_clone).transpose().map_err(failed)?,
                    output_bytes: *output_bytes,
                    offset: task.offset,
                };
                self.fork_for(job)
            }
        }
    }

    /// Creates the socket to a new child. `what` describes a failure.
    fn control_pair(&mut self, what: &str) -> Result<(Control, Control), Failure> {
        // The server keeps its end for long, so that must not use up the reserve.
        let pair = self.listener.reserve().and_then(|()| Control::pair());
        pair.map_err(|error| Failure::cannot_start(what, error))
    }

    /// Returns `job` in the new child, and `None` in the server.
    fn fork_for(&mut self, job: Job) -> Result<Option<Job>, Failure> {
        let is_child = self.fork()?.is_none();
        Ok(is_child.then_some(job))
    }

    /// Returns the child's process id, or `None` in the child.
    fn fork(&mut self) -> Result<Option<i32>, Failure> {
        if self.children.len() >= MAX_CHILDREN {
            let reason = format!(
                "the sandbox has reached its fixed limit of {MAX_CHILDREN} commands; stop some, or use more sandboxes"
            );
            return Err(Failure::new(TunnelFailureKind::TooMany, reason));
        }
        match fork().map_err(|error| Failure::cannot_start("cannot create a process", error))? {
            Fork::Parent(pid) => {
                self.children.insert(pid);
                Ok(Some(pid))
            }
            Fork::Child => Ok(None),
        }
    }
}
