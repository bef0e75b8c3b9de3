//! One `RunTask` call: opens or resumes a task through any server.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};

use sandkeeper_proto::v1::run_task_request::Message;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_transport::replay::RESUME_WITHIN;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt as _;

use crate::client::{Client, Kind};
use crate::error::{ClientError, ServerFailure, ServerFailureKind};
use crate::retry::agent_call::Attempt;
use crate::transport::connections::Reusable;
use crate::transport::stubs;

pub(super) struct Call {
    pub(super) server: String,
    pub(super) connection: Option<Reusable>,
    /// Whether the end of this call may be a proxy's restart.
    pub(super) is_proxied: bool,
    pub(super) responses: Streaming<v1::RunTaskResponse>,
    /// The windows bound it.
    requests: mpsc::UnboundedSender<v1::RunTaskRequest>,
    task: v1::TaskAttached,
}

pub(super) enum Resumed {
    Replaced(Box<Call>),
    /// The old call was only slow. This is the response that it has delivered meanwhile.
    Kept(Option<Box<v1::RunTaskResponse>>),
}

impl Call {
    pub(super) async fn open(client: &Client, start: &v1::ExecStart) -> Result<Self, ClientError> {
        client.call_agent(Kind::TASK, |attempt| Self::attach(attempt, Message::Open(start.clone()))).await
    }

    /// Finds the call that replaces this one, which must stay open until then: its end would stop the task.
    pub(super) async fn resume(
        &mut self,
        client: &Client,
        attempts: &AtomicU64,
        acknowledged: u64,
        mut is_open: bool,
    ) -> Result<Resumed, ClientError> {
        let mut client = client.with_deadline(RESUME_WITHIN);
        client.unreachable_after = None;
        client.prefer(client.servers().position(|server| server == self.server).map_or(0, |index| index + 1));
        let task = &self.task;
        let earlier = attempts.load(Ordering::Relaxed);
        let mut resumed = pin!(client.call_agent(Kind::RESUME, |attempt| async {
            let resume = v1::ResumeTask {
                sandbox_id: task.sandbox_id.clone(),
                task_id: task.task_id.clone(),
                attempt: attempts.fetch_add(1, Ordering::Relaxed) + 1,
                acknowledged,
            };
            let attached = Self::attach(attempt, Message::Resume(resume)).await;
            attached.map_err(
                |status| if is_final(&status) { status } else { Status::unavailable(status.message()) },
            )
        }));
        let mut late = None;
        let error = loop {
            tokio::select! {
                resumed = &mut resumed => match resumed {
                    Ok(call) => return Ok(Resumed::Replaced(Box::new(call))),
                    Err(error) => break error,
                },
                response = self.responses.message(), if is_open && late.is_none() => {
                    late = response.ok().flatten().map(Box::new);
                    is_open = late.is_some();
                    if is_open && attempts.load(Ordering::Relaxed) == earlier {
                        return Ok(Resumed::Kept(late));
                    }
                }
            }
        };
        // An open call outlasts the rotation of its token. After a revocation, its node ends it.
        if is_open && error.code() == Some(Code::Unauthenticated) {
            Ok(Resumed::Kept(late))
        } else {
            Err(self.lost(error))
        }
    }

    async fn attach(attempt: Attempt<'_>, first: Message) -> Result<Self, Status> {
        let (requests, queue) = mpsc::unbounded_channel();
        let _ = requests.send(v1::RunTaskRequest { message: Some(first), owner: String::new() });
        let request = attempt.request(UnboundedReceiverStream::new(queue));
        let mut responses = stubs::task(attempt.transport()).run_task(request).await?.into_inner();
        let task = responses.message().await?.and_then(|response| response.attached);
        let task =
            task.ok_or_else(|| Status::unavailable("the stream ended before the task was attached"))?;
        Ok(Self {
            server: attempt.server.to_owned(),
            is_proxied: attempt
                .connection
                .as_ref()
                .is_some_and(|connection| connection.is_proxied(task.caller_port)),
            connection: attempt.connection,
            responses,
            requests,
            task,
        })
    }

    /// If the call has ended, its responses say why.
    pub(super) fn send(&self, frame: v1::CallerFrame) {
        let _ = self.requests.send(frame.into());
    }

    /// The error after a failed resume. It must not read as if the task had not started.
    fn lost(&self, error: ClientError) -> ClientError {
        let explain = |cause: &str| format!("cannot resume the task, so its outcome is unknown: {cause}");
        let is_denied = matches!(error.code(), Some(Code::Unauthenticated | Code::PermissionDenied));
        match error {
            _ if is_denied || error.is(Reason::TaskNotStarted) => error,
            ClientError::Refused(mut refusal) => {
                refusal.code = Code::Aborted;
                refusal.reason = Some(Reason::ExecBroken.to_string());
                refusal.message = explain(&refusal.message);
                ClientError::Refused(refusal)
            }
            _ => ClientError::Unreachable(vec![ServerFailure {
                server: self.server.clone(),
                kind: ServerFailureKind::Unavailable,
                message: explain(&error.to_string()),
            }]),
        }
    }
}

/// Whether a status rules out a resume. One without a reason comes from the connection or from a proxy.
pub(super) fn is_final(status: &Status) -> bool {
    use Code::{Aborted, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unauthenticated};
    matches!(
        status.code(),
        Aborted | FailedPrecondition | InvalidArgument | NotFound | PermissionDenied | Unauthenticated
    ) && status.get_details_error_info().is_some()
}
