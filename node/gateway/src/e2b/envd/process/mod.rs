//! Commands and terminals. Each is a detached process, so it outlives its connection and any gateway finds it by its pid.

mod input;
mod messages;
mod output;

use std::collections::BTreeMap;

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use sandkeeper_client::{Exec, ExecTask, Reason, v1};

use self::messages::{Empty, ListResponse, Selected, Selector, SendSignalRequest, StartRequest};
use self::output::Streaming;
use super::access::SandboxAccess;
use super::connect::{EnvdError, Enveloped, Unary};
use super::home::from_home;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::Json;

pub(super) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/health", get(health))
        .route("/process.Process/Start", post(start))
        .route("/process.Process/Connect", post(connect))
        .route("/process.Process/List", post(list))
        .route("/process.Process/SendSignal", post(send_signal))
        .route("/process.Process/SendInput", post(input::send))
        .route("/process.Process/StreamInput", post(input::stream))
        .route("/process.Process/CloseStdin", post(input::close))
        .route("/process.Process/Update", post(input::update))
}

/// An idle sandbox counts as running, because the next command wakes it. This check does not.
async fn health(access: SandboxAccess) -> Result<StatusCode, EnvdError> {
    let found = access.client.get(access.sandbox.clone(), v1::ReadOptions::default()).await?;
    let sandbox = found.sandbox.unwrap_or_default();
    match sandbox.phase() {
        _ if crate::wake::wakes_on_use(&sandbox) => Ok(StatusCode::NO_CONTENT),
        v1::Phase::Running | v1::Phase::Pending | v1::Phase::Allocated => Ok(StatusCode::NO_CONTENT),
        // This waits for the agent, and else reports the sandbox as unreachable.
        v1::Phase::Lost => {
            Ok(access.client.stats(access.sandbox.clone()).await.map(|_| StatusCode::NO_CONTENT)?)
        }
        phase => {
            let message = format!("it is {}", phase.as_str_name().trim_start_matches("PHASE_"));
            Err(ApiError::new(Reason::NotRunning, message).into())
        }
    }
}

async fn start(
    access: SandboxAccess,
    streaming: Streaming,
    Enveloped(request): Enveloped<StartRequest>,
) -> Result<Response, EnvdError> {
    let StartRequest { process, pty, tag, stdin } = request;
    let cwd = process.cwd.unwrap_or_default();
    let mut envs = daemon_variables(&access);
    envs.extend(process.envs);
    let command = v1::ExecCommand {
        command: [process.cmd].into_iter().chain(process.args).collect(),
        envs,
        working_dir: working_dir(&cwd),
        stdin: pty.is_some() || stdin.unwrap_or(true),
        terminal: pty.map(Into::into),
        user: access.user.clone(),
        ..Default::default()
    };
    let task = ExecTask::Start(v1::StartTask {
        command: Some(command),
        detach: true,
        no_leader: true,
        timeout: streaming.timeout.and_then(|timeout| timeout.try_into().ok()),
        name: tag.unwrap_or_default(),
        ..Default::default()
    });
    let exec = access.awake(|| access.client.exec(access.sandbox.clone(), task.clone())).await;
    Ok(streaming.respond(access, exec.map_err(|error| start_error(error, &cwd))?))
}

/// What envd tells each command about its sandbox.
fn daemon_variables(access: &SandboxAccess) -> BTreeMap<String, String> {
    [
        ("E2B_SANDBOX", "true"),
        ("E2B_SANDBOX_ID", &access.sandbox.sandbox_id),
        ("E2B_TEMPLATE_ID", &access.template),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
    .into()
}

/// As in envd, a relative path starts at the user's home. The default is the image's directory, or else that home.
fn working_dir(cwd: &str) -> String {
    if cwd.is_empty() { ".".to_owned() } else { from_home(cwd) }
}

/// Gives the failures of a start the codes and the words that envd gives them.
fn start_error(EnvdError(mut error): EnvdError, cwd: &str) -> EnvdError {
    if error.reason == Reason::CanNotStart && error.cause == v1::ErrorCause::NoSuchFile {
        error = error.prefixed(format_args!("cwd '{cwd}' does not exist"));
    }
    let status = match error.reason {
        // The user is unknown.
        Reason::NotFoundInSandbox => StatusCode::UNAUTHORIZED,
        Reason::ProgramNotFound | Reason::CanNotStart => StatusCode::BAD_REQUEST,
        _ => error.status,
    };
    EnvdError(ApiError { status, ..error })
}

async fn connect(
    access: SandboxAccess,
    streaming: Streaming,
    Enveloped(request): Enveloped<Selected>,
) -> Result<Response, EnvdError> {
    let (exec, _) = attach(&access, &request.process).await?;
    Ok(streaming.respond(access, exec))
}

async fn list(access: SandboxAccess, _: Unary<Empty>) -> Result<Json<ListResponse>, EnvdError> {
    let all = access.awake(|| access.client.list_processes(access.sandbox.clone())).await?.processes;
    let running = all.into_iter().filter(|process| process.detached && process.exit_code.is_none());
    Ok(Json(ListResponse { processes: running.map(Into::into).collect() }))
}

async fn send_signal(
    access: SandboxAccess,
    Unary(SendSignalRequest { process, signal }): Unary<SendSignalRequest>,
) -> Result<Json<Empty>, EnvdError> {
    let signal = match (signal.as_str(), signal.as_i64()) {
        (Some("SIGNAL_SIGKILL"), _) | (_, Some(9)) => 9,
        (Some("SIGNAL_SIGTERM"), _) | (_, Some(15)) => 15,
        _ => return Err(ApiError::invalid("signal", "must be SIGNAL_SIGTERM or SIGNAL_SIGKILL").into()),
    };
    let task = v1::SignalTask { process: Some(process.reference()), signal, tree: false };
    let sent = access.awake(|| access.client.signal_process(access.sandbox.clone(), task.clone())).await;
    sent.map_err(|error| selection_error(error, &process))?;
    Ok(Json(Empty {}))
}

/// Attaches to a running process, from the current end of its output.
async fn attach(access: &SandboxAccess, selector: &Selector) -> Result<(Exec, v1::Process), EnvdError> {
    let task = v1::AttachTask { process: Some(selector.reference()), offset: None };
    let exec = access.awake(|| access.client.attach_process(access.sandbox.clone(), task.clone())).await;
    let exec = exec.map_err(|error| selection_error(error, selector))?;
    let process = exec.process().filter(|process| process.exit_code.is_none()).cloned();
    Ok((exec, process.ok_or_else(|| selector.not_found())?))
}

/// For envd, a process that has exited does not exist.
fn selection_error(error: EnvdError, selector: &Selector) -> EnvdError {
    match error.0.reason {
        Reason::NotFoundInSandbox | Reason::InvalidOperation => selector.not_found().into(),
        _ => error,
    }
}
