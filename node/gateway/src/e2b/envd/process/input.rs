//! Input for a running process. A call returns once its input has arrived, so consecutive calls keep their order even
//! through different gateways.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use sandkeeper_async::blocking;
use sandkeeper_client::v1::exec_input::Input as Message;
use sandkeeper_client::{Exec, Reason, v1};
use tokio::time::timeout;

use super::attach;
use super::messages::{
    Empty, Input, Selected, Selector, SendInputRequest, StreamInputRequest, UpdateRequest,
};
use super::output::{shutting_down, timed_out};
use crate::admission::Admission;
use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::{self, EnvdError, Incoming, Unary};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::extract::{Json, MAX_BODY_BYTES, parse_json, read_body_within};

/// The body of one call, in which base64 adds a third to the input.
const MAX_INPUT_BYTES: usize = 32 << 20;
/// How long a process may take to accept one input, and a client to send the next message of a stream.
const INPUT_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn send(access: SandboxAccess, request: Request) -> Result<Json<Empty>, EnvdError> {
    let admission = Admission::from_extensions(request.extensions());
    let body = read_body_within(request, MAX_INPUT_BYTES, "send the input in several calls").await?;
    // Parsing copies the text, and then decodes it.
    admission.hold(2 * body.len())?;
    let request: SendInputRequest = if body.len() > MAX_BODY_BYTES {
        blocking(move || parse_json(&body)).await?
    } else {
        parse_json(&body)?
    };
    write(&access, &request.process, request.input).await?;
    Ok(Json(Empty {}))
}

pub(super) async fn stream(
    State(gateway): State<Gateway>,
    access: SandboxAccess,
    mut incoming: Incoming,
) -> Result<Response, EnvdError> {
    let mut selected = None;
    loop {
        let next = timeout(INPUT_TIMEOUT, incoming.message::<StreamInputRequest>());
        let next = gateway.stopping().run_until_cancelled(next).await.ok_or_else(shutting_down)?;
        match next.map_err(|_| timed_out("the client sent no message", INPUT_TIMEOUT))?? {
            Some(StreamInputRequest::Start { process }) => {
                attach(&access, &process).await?;
                selected = Some(process);
            }
            Some(StreamInputRequest::Data { input }) => {
                let process =
                    selected.as_ref().ok_or_else(|| ApiError::invalid("start", "must come first"))?;
                write(&access, process, input).await?;
            }
            Some(StreamInputRequest::Keepalive {}) => {}
            None => return Ok(connect::stream(futures::stream::iter([Ok(Empty {})]))),
        }
    }
}

pub(super) async fn close(
    access: SandboxAccess,
    Unary(request): Unary<Selected>,
) -> Result<Json<Empty>, EnvdError> {
    let (exec, process) = attach(&access, &request.process).await?;
    if process.terminal {
        return Err(unsuitable(
            &process,
            "has a terminal, which cannot be closed; send Ctrl-D (0x04) instead",
        ));
    }
    deliver(exec, Message::EndOfStdin(v1::EndOfInput {})).await?;
    Ok(Json(Empty {}))
}

pub(super) async fn update(
    access: SandboxAccess,
    Unary(request): Unary<UpdateRequest>,
) -> Result<Json<Empty>, EnvdError> {
    let (exec, process) = attach(&access, &request.process).await?;
    if let Some(pty) = request.pty {
        if !process.terminal {
            return Err(unsuitable(&process, "has no terminal to resize"));
        }
        deliver(exec, Message::Resize(pty.into())).await?;
    }
    Ok(Json(Empty {}))
}

async fn write(access: &SandboxAccess, selector: &Selector, input: Input) -> Result<(), EnvdError> {
    let (exec, process) = attach(access, selector).await?;
    let data = match (input, process.terminal) {
        (Input::Stdin(_), true) => return Err(unsuitable(&process, "has a terminal; send `pty` input")),
        (Input::Pty(_), false) => return Err(unsuitable(&process, "has no terminal; send `stdin` input")),
        (Input::Stdin(_), false) if !process.stdin => {
            return Err(unsuitable(&process, "was started without stdin, or its stdin was closed"));
        }
        (Input::Stdin(data) | Input::Pty(data), _) => data.0,
    };
    if deliver(exec, Message::Stdin(data)).await? { Ok(()) } else { Err(selector.not_found().into()) }
}

/// Returns `false` if the process exited first.
async fn deliver(exec: Exec, message: Message) -> Result<bool, EnvdError> {
    let delivered = timeout(INPUT_TIMEOUT, exec.deliver(message)).await;
    Ok(delivered.map_err(|_| timed_out("the command did not read its input", INPUT_TIMEOUT))??)
}

fn unsuitable(process: &v1::Process, problem: &str) -> EnvdError {
    let message = format!("the command with pid {} {problem}", process.pid);
    ApiError::new(Reason::InvalidArgument, message).into()
}
