//! Commands that last as long as their request.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use sandkeeper_client::{ExecEvent, ExecTask, Reason, v1};
use serde::{Deserialize, Serialize};

use super::output::{Encoding, ProcessUsage, Running};
use crate::admission::Admission;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::{Json, Path, Seconds};
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::call::{Call, NoIdempotencyKey};
use crate::rest::operation::{Operation, operations};
use crate::rest::sse::respond;

const DEFAULT_TIMEOUT: Seconds = Seconds(Duration::from_secs(60));
/// How long the sandbox may take to report that it has killed a command.
const KILL_ALLOWANCE: Duration = Duration::from_secs(30);
const DEFAULT_OUTPUT_BYTES: usize = 1024 * 1024;
const MAX_OUTPUT_BYTES: usize = 4 * 1024 * 1024;

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![run_command, stream_command]
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"command": ["sh", "-c", "wc -c"], "stdin": "hello", "timeout": 10}))))]
struct ExecRequest {
    /// The program and its arguments. No shell is involved.
    #[cfg_attr(test, schema(min_items = 1))]
    command: Vec<String>,
    /// Added to the sandbox's variables.
    #[serde(default)]
    envs: BTreeMap<String, String>,
    #[serde(default)]
    working_dir: String,
    /// `USER`, `UID` or `UID:GID` in a container. Defaults to the user of the main command.
    #[serde(default)]
    user: String,
    /// The whole standard input.
    #[serde(default)]
    stdin: String,
    /// Kills the command and its descendants after this time. Defaults to 60 seconds, and in a stream to no limit.
    timeout: Option<Seconds>,
    /// How many bytes of stdout, and of stderr, are kept. Defaults to 1 MiB. Not allowed in a stream.
    #[cfg_attr(test, schema(maximum = 4_194_304))]
    output_limit: Option<usize>,
    #[serde(default)]
    encoding: Encoding,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct CommandResult {
    /// The exit code, or 128 plus the number of the signal that killed the command.
    exit_code: i32,
    stdout: String,
    stderr: String,
    /// The command wrote more than `output_limit`, and the rest was discarded.
    stdout_truncated: bool,
    stderr_truncated: bool,
    usage: Option<ProcessUsage>,
}

async fn start(call: Call, sandbox: String, request: ExecRequest) -> Result<Running, ApiError> {
    let ExecRequest { command, envs, working_dir, user, stdin, timeout, encoding, .. } = request;
    let stdin = encoding
        .decode(stdin)
        .map_err(|error| ApiError::invalid("stdin", format!("is not base64: {error}")))?;
    let command =
        v1::ExecCommand { command, envs, working_dir, user, stdin: !stdin.is_empty(), ..Default::default() };
    let task =
        v1::StartTask { command: Some(command), timeout: timeout.map(Into::into), ..Default::default() };
    let exec = call.client().exec(call.sandbox(sandbox), ExecTask::Start(task)).await?;
    Ok(Running::new(exec, stdin.into()))
}

/// Run a command to completion
///
/// The status is 200 whatever the exit code is. The command is killed if the client disconnects.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/exec", tag = "commands", params(Namespace),
    responses((status = 200, body = CommandResult))))]
async fn run_command(
    call: Call,
    admission: Admission,
    Path(sandbox): Path<String>,
    _key: NoIdempotencyKey,
    Json(request): Json<ExecRequest>,
) -> Result<Json<CommandResult>, ApiError> {
    let limit = request.output_limit.unwrap_or(DEFAULT_OUTPUT_BYTES);
    let encoding = request.encoding;
    if limit > MAX_OUTPUT_BYTES {
        let problem = format!("must be at most {MAX_OUTPUT_BYTES}; stream the command for more output");
        return Err(ApiError::invalid("output_limit", problem));
    }
    let timeout = request.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let running = start(call, sandbox, ExecRequest { timeout: Some(timeout), ..request }).await?;
    // The sandbox enforces the timeout, but it is not trusted to, and it cannot while it is suspended.
    let result =
        tokio::time::timeout(timeout.0 + KILL_ALLOWANCE, collect(running, limit, encoding, &admission)).await;
    let message = "the sandbox did not end the command at its timeout; it may be suspended";
    result.map_err(|_| ApiError::new(Reason::ExecBroken, message))?.map(Json)
}

async fn collect(
    mut running: Running,
    limit: usize,
    encoding: Encoding,
    admission: &Admission,
) -> Result<CommandResult, ApiError> {
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let mut result = CommandResult::default();
    let exit_code = loop {
        let (chunk, kept, truncated) = match running.next().await? {
            ExecEvent::Stdout(chunk) => (chunk, &mut stdout, &mut result.stdout_truncated),
            ExecEvent::Stderr(chunk) => (chunk, &mut stderr, &mut result.stderr_truncated),
            ExecEvent::Exited(code) => break code,
        };
        let fitting = chunk.len().min(limit - kept.len());
        admission.hold(fitting).map_err(|error| {
            let message =
                format!("the command was killed, because its output cannot be kept: {}", error.message);
            ApiError { message, retry_after: None, ..error.without_retry() }
        })?;
        kept.extend_from_slice(&chunk[..fitting]);
        *truncated |= fitting < chunk.len();
    };
    let stdout = encoding.encode(&stdout);
    let stderr = encoding.encode(&stderr);
    Ok(CommandResult { exit_code, stdout, stderr, usage: running.usage(), ..result })
}

/// Run a command and stream its output
///
/// The server-sent events `stdout` and `stderr` have the data `{"data": TEXT}`. The last event is `exit`, with
/// `exit_code` and `usage`, or `error`, with an `Error`. The command is killed if the client disconnects.
#[cfg_attr(test, utoipa::path(post, path = "/v1/sandboxes/{sandbox}/exec/stream", tag = "commands", params(Namespace),
    responses((status = 200, body = String, content_type = "text/event-stream"))))]
async fn stream_command(
    State(gateway): State<Gateway>,
    call: Call,
    Path(sandbox): Path<String>,
    _key: NoIdempotencyKey,
    Json(request): Json<ExecRequest>,
) -> Result<Response, ApiError> {
    if request.output_limit.is_some() {
        return Err(ApiError::invalid("output_limit", "does not apply to a stream"));
    }
    let encoding = request.encoding;
    Ok(respond(&gateway, start(call, sandbox, request).await?.into_events(encoding)))
}
