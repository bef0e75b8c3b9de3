//! Detached processes, which outlive their request.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use sandkeeper_client::v1::exec_input::Input;
use sandkeeper_client::{Reason, v1};
use serde::{Deserialize, Serialize};

use super::output::{Encoding, ProcessUsage, Running};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::header;
use crate::request::extract::{Json, Path, Seconds};
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::call::{Call, NoIdempotencyKey};
use crate::rest::json::values::{Time, convert_all};
use crate::rest::operation::{Operation, operations};
use crate::rest::sse::{LAST_EVENT_ID, respond};

const SIGTERM: i32 = 15;
/// How long a process may take to read its input. This outlasts an election or a restart of the agent.
const INPUT_TIMEOUT: Duration = Duration::from_mins(1);

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![start_process, list_processes, signal_process, send_process_input, get_process_output]
}

/// A process that was started through the API.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Process {
    /// Counts from 1 in each generation of the sandbox.
    id: u64,
    name: String,
    /// The process id inside the sandbox.
    pid: i32,
    command: Vec<String>,
    uid: u32,
    start_time: Option<Time>,
    detached: bool,
    /// A process of this name is started whenever the sandbox starts.
    autostart: bool,
    /// Null while the process runs.
    exit_code: Option<i32>,
    usage: Option<ProcessUsage>,
}

impl From<v1::Process> for Process {
    fn from(wire: v1::Process) -> Self {
        let v1::Process { process_id: id, name, pid, command, uid, detached, autostart, exit_code, .. } =
            wire;
        let start_time = Time::from_nanos(wire.start_time);
        let usage = wire.usage.map(Into::into);
        Self { id, name, pid, command, uid, start_time, detached, autostart, exit_code, usage }
    }
}

fn process_ref(text: String) -> v1::ProcessRef {
    use v1::process_ref::Process::{Name, ProcessId};
    v1::ProcessRef { process: Some(text.parse().map_or(Name(text), ProcessId)) }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"name": "server", "command": ["python3", "-m", "http.server"]}))))]
struct NewProcess {
    /// The program and its arguments. No shell is involved.
    #[cfg_attr(test, schema(min_items = 1))]
    command: Vec<String>,
    /// A name that no running process of the sandbox has. It makes a retry safe while the process runs.
    #[serde(default)]
    name: String,
    #[serde(default)]
    envs: BTreeMap<String, String>,
    #[serde(default)]
    working_dir: String,
    #[serde(default)]
    user: String,
    /// Kills the process and its descendants after this time.
    timeout: Option<Seconds>,
    /// Gives it a terminal, which takes input. All of its output is then `stdout`.
    terminal: Option<TerminalSize>,
    /// Starts it again whenever the sandbox starts, until it is sent SIGINT, SIGQUIT, SIGKILL or SIGTERM through the API.
    /// Needs `name` and a sandbox with a home, where it is stored with its `envs`. Excludes `user`.
    #[serde(default)]
    autostart: bool,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema, Serialize))]
#[serde(deny_unknown_fields)]
struct TerminalSize {
    rows: u16,
    columns: u16,
}

impl From<TerminalSize> for v1::TerminalSize {
    fn from(size: TerminalSize) -> Self {
        Self { rows: size.rows.into(), columns: size.columns.into() }
    }
}

/// Start a detached process
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/processes", tag = "commands", params(Namespace),
    responses((status = 201, body = Process))))]
async fn start_process(
    call: Call,
    Path(sandbox): Path<String>,
    _key: NoIdempotencyKey,
    Json(request): Json<NewProcess>,
) -> Result<(StatusCode, Json<Process>), ApiError> {
    let NewProcess { command, name, envs, working_dir, user, timeout, terminal, autostart } = request;
    let stdin = terminal.is_some();
    let terminal = terminal.map(Into::into);
    let command =
        Some(v1::ExecCommand { command, envs, working_dir, user, stdin, terminal, ..Default::default() });
    let task = v1::StartTask {
        command,
        detach: true,
        timeout: timeout.map(Into::into),
        name,
        autostart,
        ..Default::default()
    };
    let started = call.client().start_process(call.sandbox(sandbox), task).await?;
    Ok((StatusCode::CREATED, Json(started.process.unwrap_or_default().into())))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ProcessList {
    /// Oldest first.
    processes: Vec<Process>,
}

/// List the running processes, and the detached ones that exited last
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/processes", tag = "commands", params(Namespace),
    responses((status = 200, body = ProcessList))))]
async fn list_processes(call: Call, Path(sandbox): Path<String>) -> Result<Json<ProcessList>, ApiError> {
    let found = call.client().list_processes(call.sandbox(sandbox)).await?;
    Ok(Json(ProcessList { processes: convert_all(found.processes) }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Signal {
    /// A Linux signal number. Defaults to 15 (SIGTERM).
    #[cfg_attr(test, schema(minimum = 1, maximum = 64))]
    signal: Option<i32>,
    /// Signal all descendants, not only the process group.
    #[serde(default)]
    tree: bool,
}

/// Send a signal to a process and its process group
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/processes/{process}/signal", tag = "commands", params(Namespace),
    responses((status = 200, body = Process))))]
async fn signal_process(
    call: Call,
    Path((sandbox, process)): Path<(String, String)>,
    _key: NoIdempotencyKey,
    Json(request): Json<Signal>,
) -> Result<Json<Process>, ApiError> {
    let process = Some(process_ref(process));
    let signal = request.signal.unwrap_or(SIGTERM);
    let task = v1::SignalTask { process, signal, tree: request.tree };
    let signalled = call.client().signal_process(call.sandbox(sandbox), task).await?;
    Ok(Json(signalled.process.unwrap_or_default().into()))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
struct ProcessInput {
    /// The terminal's new size.
    terminal: Option<TerminalSize>,
    data: String,
    encoding: Encoding,
}

/// Write to a detached process, or resize its terminal
///
/// The response follows the delivery, so requests that are sent one after the other keep their order.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/processes/{process}/input", tag = "commands", params(Namespace),
    responses((status = 204))))]
async fn send_process_input(
    call: Call,
    Path((sandbox, process)): Path<(String, String)>,
    _key: NoIdempotencyKey,
    Json(request): Json<ProcessInput>,
) -> Result<StatusCode, ApiError> {
    let data = request.encoding.decode(request.data);
    let data = data.map_err(|error| ApiError::invalid("data", format!("is not base64: {error}")))?;
    let resize = request.terminal.map(|size| Input::Resize(size.into()));
    let conflict = |message: &str| ApiError::new(Reason::InvalidOperation, message);
    let task = v1::AttachTask { process: Some(process_ref(process)), offset: None };
    for input in resize.into_iter().chain((!data.is_empty()).then(|| Input::Stdin(data.into()))) {
        let exec = call.client().attach_process(call.sandbox(sandbox.clone()), task.clone()).await?;
        if exec.process().is_some_and(|process| !process.stdin || process.exit_code.is_some()) {
            return Err(conflict("the process has exited, or takes no input"));
        }
        let delivered = tokio::time::timeout(INPUT_TIMEOUT, Box::pin(exec.deliver(input))).await;
        delivered.map_err(|_| {
            conflict("the process has not read its input within a minute; it may still do so")
        })??;
    }
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct OutputQuery {
    /// Skip this many bytes, counting stdout and stderr together. `Last-Event-ID` takes precedence.
    offset: u64,
    #[cfg_attr(test, param(inline))]
    encoding: Encoding,
}

/// Stream the output of a detached process until it exits
///
/// The events are those of a streamed command. `skipped` reports the `bytes` of output that the sandbox no longer keeps.
/// Disconnecting does not affect the process.
#[cfg_attr(test, utoipa::path(get, path = "/v1/sandboxes/{sandbox}/processes/{process}/output", tag = "commands", params(
    Namespace, OutputQuery,
    ("Last-Event-ID" = Option<u64>, Header, nullable = false, description = "Resume after the event with this `id`."),
), responses((status = 200, body = String, content_type = "text/event-stream"))))]
async fn get_process_output(
    State(gateway): State<Gateway>,
    call: Call<OutputQuery>,
    Path((sandbox, process)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let offset = header(&headers, LAST_EVENT_ID).map_or(Ok(call.query.offset), str::parse);
    let offset = offset
        .map_err(|_| ApiError::invalid(LAST_EVENT_ID, "must be the id of an event, which is a number"))?;
    let task = v1::AttachTask { process: Some(process_ref(process)), offset: Some(offset) };
    let exec = call.client().attach_process(call.sandbox(sandbox), task).await?;
    Ok(respond(&gateway, Running::new(exec, Bytes::new()).into_events(call.query.encoding)))
}
