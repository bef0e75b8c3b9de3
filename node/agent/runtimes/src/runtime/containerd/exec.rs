//! Processes that containerd starts in a running container, with its limits, capabilities and seccomp profile: relays to
//! its supervisor, or the commands of a container that has none. Their streams are FIFOs in the sandbox's directory,
//! `exec-<id>/`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use containerd_api::services::containers::v1::Container;
use containerd_api::services::tasks::v1::{
    CloseIoRequest, DeleteProcessRequest, ExecProcessRequest, GetRequest, KillRequest, ResizePtyRequest,
    StartRequest, WaitRequest,
};
use containerd_api::v1::types::Status as TaskStatus;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use prost_types::Any;
use sandkeeper_agent_images::ContainerdFault;
use sandkeeper_agent_shim::enter::{Host, Order, Task};
use sandkeeper_async::blocking;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use uuid::Uuid;

use super::fifos::{self, Fifos, OutputPipes, Stdin};
use super::{RUNC, Shared, call};
use crate::duplex::Duplex;
use crate::runtime::container::spec::capabilities;
use crate::runtime::container::supervisor::RELAY_GRACE;
use crate::runtime::container::user::User;
use crate::runtime::exec::{
    Exec, ExecEnd, ExecError, ExecRequest, ExecSpec, FilesTask, MAX_QUEUED_REQUESTS, start_copy,
};
use crate::runtime::shim_client;

/// The type URL of an OCI process spec.
const PROCESS_TYPE: &str = "types.containerd.io/opencontainers/runtime-spec/1/Process";
/// The prefix of a command's directory.
const DIR_PREFIX: &str = "exec-";
/// How long a command may take to end once its caller has gone, before it is killed.
const GRACE: Duration = Duration::from_secs(3);
/// When a command's exit is reported, containerd's shim may still have output to forward, and may be starved of CPU.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The retry interval while containerd is down.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The start timeout. It is shorter than the caller's, whose retry would run the command twice.
const START_DEADLINE: Duration = Duration::from_secs(10);

pub(super) async fn exec(shared: &Arc<Shared>, id: &str, spec: ExecSpec) -> Result<Exec, ExecError> {
    in_time(async {
        let container = container(shared, id).await?;
        let process = process(shared, &container, &spec).await?;
        start(shared, &container, &process, spec.stdin).await
    })
    .await
}

/// Fails a start that takes longer than [`START_DEADLINE`].
pub(super) async fn in_time<T>(start: impl Future<Output = Result<T, ExecError>>) -> Result<T, ExecError> {
    let late = |_| {
        Err(ExecError::CanNotStart(format!(
            "timed out after {START_DEADLINE:?} waiting for the process to start"
        )))
    };
    tokio::time::timeout(START_DEADLINE, start).await.unwrap_or_else(late)
}

/// A process that containerd has started.
struct Launched {
    running: Running,
    fifos: Fifos,
    outputs: OutputPipes,
}

/// Starts a process from its OCI spec.
async fn launch(
    shared: &Arc<Shared>,
    container: &Container,
    process: &Value,
    stdin: bool,
) -> Result<Launched, ExecError> {
    let id = container.id.as_str();
    let by_runc = is_run_by_runc(container);
    let exec_id = Uuid::new_v4().simple().to_string();
    let dir = shared.guards.dir(id).path().join(format!("{DIR_PREFIX}{exec_id}"));
    let terminal = process["terminal"] == true;
    let made = dir.clone();
    let fifos = blocking(move || Fifos::make(made, stdin || terminal, terminal)).await;
    let fifos = fifos
        .map_err(|error| ExecError::CanNotStart(format!("cannot create the command's pipes: {error}")))?;
    // containerd hangs up a terminal when its input closes, but users expect only Ctrl-D to end it.
    let held = if terminal { fifos.stdin.as_ref().map(File::try_clone) } else { None };
    let held = held.transpose().map_err(|error| {
        ExecError::CanNotStart(format!("cannot keep the command's terminal open: {error}"))
    })?;
    let mut running = Running {
        shared: Arc::clone(shared),
        id: id.to_owned(),
        exec_id,
        dir,
        group: None,
        is_over: AtomicBool::new(false),
        is_left: false,
        _held: held,
    };
    let request = ExecProcessRequest {
        container_id: running.id.clone(),
        exec_id: running.exec_id.clone(),
        stdin: fifos.stdin.as_ref().map_or_default(|_| fifos.path("stdin")),
        stdout: fifos.path("stdout"),
        stderr: if terminal { String::new() } else { fifos.path("stderr") },
        terminal,
        spec: Some(Any { type_url: PROCESS_TYPE.to_owned(), value: process.to_string().into_bytes() }),
    };
    // containerd waits for their readers.
    let outputs = fifos.open_outputs().map_err(failed)?;
    let mut tasks = shared.client.tasks();
    call("start a command", tasks.exec(request)).await.map_err(|fault| classify(&fault))?;
    let request = StartRequest { container_id: running.id.clone(), exec_id: running.exec_id.clone() };
    let started = call("start a command", tasks.start(request)).await.map_err(|fault| classify(&fault))?;
    running.group = i32::try_from(started.pid).ok().filter(|pid| by_runc && *pid > 1).map(Pid::from_raw);
    Ok(Launched { running, fifos, outputs })
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: io::Error) -> ExecError {
    ExecError::CanNotStart(format!("cannot open the command's pipes: {error}"))
}

/// Starts a relay, which runs for as long as any process has the connection.
pub(super) async fn start_relay(
    shared: &Arc<Shared>,
    container: &Container,
    process: &Value,
) -> Result<Duplex, ExecError> {
    let Launched { running, fifos, outputs: OutputPipes { stdout: reader, .. } } =
        launch(shared, container, process, true).await?;
    let dir = running.dir.clone();
    let held = blocking(move || fifos::hold(&dir)).await.map_err(failed)?;
    let writer = fifos.open_input().map_err(failed)?;
    running.stop_when_unused();
    Ok(Duplex::Relay { reader, writer, held })
}

async fn start(
    shared: &Arc<Shared>,
    container: &Container,
    process: &Value,
    stdin: bool,
) -> Result<Exec, ExecError> {
    let Launched { running, fifos, outputs: OutputPipes { stdout, stderr } } =
        launch(shared, container, process, stdin).await?;
    let running = Arc::new(running);
    let terminal = stderr.is_none();
    let (requests, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
    let closed = CancellationToken::new();
    let stdin = fifos.open_input().map_err(failed)?.map(|pipe| {
        let end = if terminal { CancellationToken::new() } else { closed.clone() };
        let stdin = Stdin { pipe, _closed: end.drop_guard() };
        Box::new(stdin) as Box<dyn AsyncWrite + Send + Unpin>
    });
    let output = |pipe| -> Box<dyn AsyncRead + Send + Unpin> {
        Box::new(Output { pipe, _running: Arc::clone(&running) })
    };
    let stdout = output(stdout);
    let stderr = stderr.map(output);
    let end = Box::pin(running.until_the_end(queue, closed));
    Ok(Exec { stdin, stdout, stderr, requests, end, drain_timeout: DRAIN_TIMEOUT })
}

/// Copies with our own program in the container's namespaces, because the image may have no `tar`.
pub(super) async fn copy(shared: &Arc<Shared>, id: &str, files: FilesTask) -> Result<Exec, ExecError> {
    let container = container(shared, id).await?;
    let own = own_process(&container)?;
    let pid = first_process(shared, &container).await?;
    let host = blocking(move || Host::find(pid)).await.ok_or(ExecError::NotRunning)?;
    let order = Order {
        host: Some(host),
        groups: shared.hierarchy.memory_groups_of(id, pid),
        open_files: shared.config.open_files,
        task: Task::Copy { working_dir: own["cwd"].as_str().unwrap_or("/").into(), files },
    };
    start_copy(Arc::clone(&shared.guards.fork_client), order).await
}

/// The container's host process id, which leads to its files. Only valid for runc: for a virtual machine it is the
/// hypervisor's, which sees the host's files.
async fn first_process(shared: &Shared, container: &Container) -> Result<i32, ExecError> {
    if !is_run_by_runc(container) {
        let why = "cannot access this sandbox's files: its runtime class is not compatible with runc";
        return Err(ExecError::NotSupported(why.to_owned()));
    }
    let dir = shared.guards.dir(&container.id);
    let record = blocking(move || dir.read_task()).await;
    record.ok().flatten().map(|record| record.pid).ok_or(ExecError::NotRunning)
}

pub(super) async fn container(shared: &Shared, id: &str) -> Result<Container, ExecError> {
    shared.container(id).await.map_err(|fault| classify(&fault))?.ok_or(ExecError::NotRunning)
}

pub(super) fn is_run_by_runc(container: &Container) -> bool {
    container.runtime.as_ref().is_some_and(|runtime| runtime.name == RUNC)
}

/// The process spec of the container's main command.
fn own_process(container: &Container) -> Result<Value, ExecError> {
    Ok(own_spec(container)?["process"].take())
}

/// The container's OCI spec.
pub(super) fn own_spec(container: &Container) -> Result<Value, ExecError> {
    let spec = container.spec.clone().unwrap_or_default();
    serde_json::from_slice(&spec.value)
        .map_err(|error| ExecError::CanNotStart(format!("cannot parse the container spec: {error}")))
}

/// The main command's process spec, with the caller's overrides.
async fn process(shared: &Shared, container: &Container, spec: &ExecSpec) -> Result<Value, ExecError> {
    let mut process = own_process(container)?;
    if !spec.user.is_empty() {
        let root = vec![PathBuf::from(format!("/proc/{}/root", first_process(shared, container).await?))];
        let name = spec.user.clone();
        let found = blocking(move || User::of_image(&name, &root));
        let user = found.await.map_err(|error| ExecError::CanNotStart(error.reason))?;
        let described = user.oci().and_then(|known| Ok((known, capabilities(&user)?)));
        let (known, allowed) = described.map_err(|error| ExecError::CanNotStart(error.to_string()))?;
        process["user"] = json!(known);
        process["capabilities"] = json!(allowed);
        set_env(&mut process, &format!("HOME={}", user.home));
    }
    change(&mut process, spec);
    Ok(process)
}

fn set_env(process: &mut Value, variable: &str) {
    let mut envs: Vec<String> = serde_json::from_value(process["env"].take()).unwrap_or_default();
    let name = variable.split_inclusive('=').next().unwrap_or_default();
    envs.retain(|entry| !entry.starts_with(name));
    envs.push(variable.to_owned());
    process["env"] = json!(envs);
}

fn change(process: &mut Value, spec: &ExecSpec) {
    process["args"] = json!(spec.command);
    process["terminal"] = json!(spec.terminal.is_some());
    if let Some(size) = spec.terminal {
        process["consoleSize"] = json!({ "height": size.rows, "width": size.columns });
    }
    if !spec.working_dir.is_empty() {
        process["cwd"] = json!(spec.working_dir);
    }
    let mut envs: Vec<String> = serde_json::from_value(process["env"].take()).unwrap_or_default();
    let is_named = |entry: &String, name: &str| entry.split_once('=').is_some_and(|(known, _)| known == name);
    envs.retain(|entry| !spec.envs.keys().any(|name| is_named(entry, name)));
    envs.extend(spec.envs.iter().map(|(name, value)| format!("{name}={value}")));
    if spec.terminal.is_some() && !envs.iter().any(|entry| is_named(entry, "TERM")) {
        envs.push("TERM=xterm".to_owned());
    }
    process["env"] = json!(envs);
}

/// Converts a failed start into an error for the caller.
pub(super) fn classify(fault: &ContainerdFault) -> ExecError {
    let message = fault.message.trim_end_matches(": unknown");
    let cause = message.split_once("unable to start container process: ").map_or(message, |(_, cause)| cause);
    let no_file = cause.contains("executable file not found") || cause.contains("no such file or directory");
    if no_file && !cause.starts_with("chdir to cwd") {
        return ExecError::NotFound(cause.to_owned());
    }
    match fault.code {
        Code::NotFound | Code::FailedPrecondition => ExecError::NotRunning,
        _ => ExecError::CanNotStart(cause.to_owned()),
    }
}

/// A command's output. The command must not be deleted until all is read, because containerd then closes the pipes.
struct Output {
    pipe: pipe::Receiver,
    _running: Arc<Running>,
}

impl AsyncRead for Output {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_read(cx, into)
    }
}

/// A command submitted to containerd. Dropping this stops it and removes its files.
struct Running {
    shared: Arc<Shared>,
    id: String,
    exec_id: String,
    dir: PathBuf,
    /// Its process group on this host. `None` in a virtual machine.
    group: Option<Pid>,
    /// It has ended by itself.
    is_over: AtomicBool,
    /// It keeps running for the next agent.
    is_left: bool,
    /// The input of a terminal.
    _held: Option<File>,
}

impl Running {
    /// Stops a relay once no process has its connection, and any other command at once.
    fn stop_when_unused(mut self) {
        Arc::clone(&self.shared).guards.spawn(async move {
            let was_relay = self.shared.guards.unless_released(fifos::until_unused(self.dir.clone())).await;
            self.is_left = was_relay.is_none();
            if was_relay == Some(true) {
                // It exits by itself when its input ends.
                let closed = CancellationToken::new();
                closed.cancel();
                let _ = tokio::time::timeout(
                    RELAY_GRACE,
                    Arc::new(self).until_the_end(mpsc::channel(1).1, closed),
                )
                .await;
            }
        });
    }

    async fn until_the_end(
        self: Arc<Self>,
        mut queue: mpsc::Receiver<ExecRequest>,
        closed: CancellationToken,
    ) -> ExecEnd {
        let shared = Arc::clone(&self.shared);
        let id = self.id.clone();
        let exec_id = self.exec_id.clone();
        let request = WaitRequest { container_id: id.clone(), exec_id: exec_id.clone() };
        let waited = async {
            loop {
                match shared.client.tasks().wait(request.clone()).await {
                    // containerd may be restarting. The command keeps running as long as its sandbox does.
                    Err(status) if status.code() != Code::NotFound && shared.guards.handle(&id).is_some() => {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    response => return response,
                }
            }
        };
        tokio::pin!(waited);
        let mut stdin_closed = false;
        let end = loop {
            tokio::select! {
                response = &mut waited => break response,
                Some(request) = queue.recv() => send_request(&shared, &id, &exec_id, self.group, request).await,
                () = closed.cancelled(), if !stdin_closed => {
                    stdin_closed = true;
                    let container_id = id.clone();
                    let exec_id = exec_id.clone();
                    let request = CloseIoRequest { container_id, exec_id, stdin: true };
                    let sent = call("close a command's standard input", shared.client.tasks().close_io(request)).await;
                    // Any other error means that the command has exited.
                    if sent.is_err_and(|fault| fault.unanswered) {
                        stdin_closed = false;
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        };
        self.is_over.store(end.is_ok(), Ordering::Relaxed);
        end.map(|response| i32::try_from(response.into_inner().exit_status).unwrap_or(i32::MAX))
            .map_err(|status| status.message().into())
    }
}

async fn send_request(shared: &Shared, id: &str, exec_id: &str, group: Option<Pid>, request: ExecRequest) {
    let container_id = id.to_owned();
    let exec_id = exec_id.to_owned();
    let sent = match request {
        ExecRequest::Signal(number) => {
            // containerd would signal only the command's first process.
            if let Some(group) = group
                && let Ok(signal) = Signal::try_from(number)
                && killpg(group, signal).is_ok()
            {
                return;
            }
            let signal = u32::try_from(number).unwrap_or(0);
            let request = KillRequest { container_id, exec_id, signal, all: false };
            call("signal a command", shared.client.tasks().kill(request)).await.map(drop)
        }
        ExecRequest::Resize(size) => {
            let width = size.columns.into();
            let height = size.rows.into();
            let request = ResizePtyRequest { container_id, exec_id, width, height };
            call("resize a terminal", shared.client.tasks().resize_pty(request)).await.map(drop)
        }
    };
    if let Err(fault) = sent {
        // It may have exited meanwhile.
        tracing::debug!(sandbox_id = id, %fault, "cannot signal or resize a command");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.is_left {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let id = self.id.clone();
        let exec_id = self.exec_id.clone();
        let dir = self.dir.clone();
        let group = self.group;
        let is_over = self.is_over.load(Ordering::Relaxed);
        let clearing = async move {
            if !is_over {
                let signal =
                    |signal| send_request(&shared, &id, &exec_id, group, ExecRequest::Signal(signal as i32));
                let end = async || {
                    let request = WaitRequest { container_id: id.clone(), exec_id: exec_id.clone() };
                    // Retry while containerd is down.
                    while !is_over_by(shared.client.tasks().wait(request.clone()).await) {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                };
                let ends = || async { tokio::time::timeout(GRACE, end()).await.is_ok() };
                signal(Signal::SIGHUP).await;
                signal(Signal::SIGTERM).await;
                if !ends().await {
                    signal(Signal::SIGKILL).await;
                    // containerd deletes only processes that have exited.
                    ends().await;
                }
            }
            clear(&shared, id, exec_id, dir).await;
        };
        self.shared.guards.spawn(clearing);
    }
}

/// Stops the commands that a killed agent left in a container. Only the relays of tasks that a shim has go on.
pub(super) async fn end_left_over(shared: &Arc<Shared>, container: &Container) {
    let dir = shared.guards.dir(&container.id).path().to_owned();
    let listed = dir.clone();
    // A container that this agent did not start has no directory.
    let names =
        blocking(move || if listed.exists() { shim_client::names(&listed) } else { Ok(Vec::new()) }).await;
    let names = names.unwrap_or_else(|fault| {
        tracing::warn!(sandbox_id = container.id, %fault, "cannot list the commands left from before the agent restarted");
        Vec::new()
    });
    for name in names {
        let Some(exec_id) = name.strip_prefix(DIR_PREFIX) else { continue };
        let request = GetRequest { container_id: container.id.clone(), exec_id: exec_id.to_owned() };
        let (process, is_over) = match call("look up a command", shared.client.tasks().get(request)).await {
            Ok(found) => {
                let is_over =
                    found.process.as_ref().is_none_or(|found| found.status() == TaskStatus::Stopped);
                (found.process, is_over)
            }
            Err(fault) => (None, fault.code == Code::NotFound),
        };
        let pid = process.and_then(|process| i32::try_from(process.pid).ok());
        tracing::info!(
            sandbox_id = container.id,
            exec_id,
            is_over,
            "found a command left from before the agent restarted"
        );
        let running = Running {
            shared: Arc::clone(shared),
            id: container.id.clone(),
            exec_id: exec_id.to_owned(),
            dir: dir.join(&name),
            group: pid.filter(|pid| is_run_by_runc(container) && *pid > 1).map(Pid::from_raw),
            is_over: AtomicBool::new(is_over),
            is_left: false,
            _held: None,
        };
        running.stop_when_unused();
    }
}

/// Whether a response shows that a command has exited.
fn is_over_by<T>(response: Result<T, Status>) -> bool {
    response.map_or_else(|status| status.code() == Code::NotFound, |_| true)
}

/// Deletes an exited command in containerd, and removes its files.
async fn clear(shared: &Shared, id: String, exec_id: String, dir: PathBuf) {
    let request = DeleteProcessRequest { container_id: id, exec_id };
    let forgotten = call("delete a command", shared.client.tasks().delete_process(request)).await;
    if let Err(fault) = forgotten
        && fault.code != Code::NotFound
    {
        tracing::debug!(%fault, "cannot delete a command; it will be deleted with its container");
        if fault.unanswered {
            // Keep the files, so that the next agent finds and stops the command.
            return;
        }
    }
    if let Err(fault) = blocking(move || sandkeeper_agent_base::files::remove(Path::new(&dir))).await {
        tracing::debug!(%fault, "cannot remove a command's files; they will be removed with its sandbox");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::runtime::exec::Size;

    #[test]
    fn a_command_inherits_the_main_process_spec_with_overrides() {
        let mut process = json!({
            "args": ["httpd"], "cwd": "/srv", "env": ["PATH=/bin", "LEVEL=info"], "user": {"uid": 7, "gid": 7},
            "noNewPrivileges": true, "capabilities": {"bounding": []}
        });
        let spec = ExecSpec {
            command: vec!["sh".to_owned()],
            envs: BTreeMap::from([("LEVEL".to_owned(), "debug".to_owned())]),
            terminal: Some(Size { rows: 30, columns: 90 }),
            ..ExecSpec::default()
        };
        change(&mut process, &spec);
        assert_eq!(
            process,
            json!({
                "args": ["sh"], "cwd": "/srv", "env": ["PATH=/bin", "LEVEL=debug", "TERM=xterm"],
                "user": {"uid": 7, "gid": 7}, "noNewPrivileges": true, "capabilities": {"bounding": []},
                "terminal": true, "consoleSize": {"height": 30, "width": 90}
            })
        );
    }
}
