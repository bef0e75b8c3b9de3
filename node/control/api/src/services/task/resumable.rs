//! `TaskService`: authorizes each call of a resumable task, and relays its frames.
//!
//! The task's state is at its two ends (`docs/reference/tasks.md`). This node only decides what the end of a call means: the
//! task is closed if its caller has gone or lost its credential, and otherwise waits for a resume.

use std::time::Duration;

use async_stream::stream;
use futures::StreamExt;
use futures::stream::BoxStream;
use sandkeeper_control_leader::sessions::{Relayed, Tunnel};
use sandkeeper_proto::Reason;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::v1::run_task_request::Message;
use sandkeeper_proto::v1::task_service_server::TaskService;
use sandkeeper_proto::v1::{self, TaskClose, TunnelFailureKind};
use sandkeeper_statemachine::{Label, Sandbox};
use sandkeeper_transport::ConnectionInfo;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

use super::failure::failed;
use super::running::broken;
use super::tunnel::Route;
use super::{Attached, Opened, check_entry, session};
use crate::access::audit::{self, Deferred};
use crate::bulk;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::exec::no_task;
use crate::services::convert::invalid;
use crate::services::convert::sandbox::target::only_sandbox_ref;
use crate::services::status::{Problem, refusal, rejected, shutting_down, unavailable};

const MAX_TASK_ID_BYTES: usize = 128;
/// How long the end of a call may take to reach the agent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the caller gets an empty response while this node holds back an exit.
const KEEPALIVE: Duration = Duration::from_secs(1);

type Responses = BoxStream<'static, Result<v1::RunTaskResponse, Status>>;

#[sandkeeper_macros::service]
impl TaskService for Api {
    type RunTaskStream = Responses;

    async fn run_task(
        &self,
        request: Request<Streaming<v1::RunTaskRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let remote = request.extensions().get::<ConnectionInfo>().and_then(|connection| connection.remote);
        let mut inbound = request.into_inner();
        let v1::RunTaskRequest { message, mut owner } =
            self.first_message(&mut inbound).await?.unwrap_or_default();
        // The name of a token or a certificate outlives its rotation.
        if let Some(principal) = call.actor.principal() {
            owner = format!("{}/{principal}", principal.namespace.as_ref().map_or("", Label::as_str));
        }
        let opens = matches!(message, Some(Message::Open(_)));
        let opened = match message {
            Some(Message::Open(start)) => {
                let task = start.task.and_then(|task| task.task).ok_or_else(|| rejected(no_task()))?;
                self.open_task(&call, start.r#ref, task, Some(&owner)).await
            }
            Some(Message::Resume(resume)) => {
                self.once_reachable(&call, || Box::pin(self.resume_task(&call, &resume, &owner))).await
            }
            _ => Err(rejected(invalid("message", "must be open or resume in the first request"))),
        };
        // The caller may repeat the task with its plain RPC, which writes its own line of the audit log.
        if opened.as_ref().is_err_and(|status| status.code() == Code::Unimplemented) {
            Deferred::take_current().discard();
        }
        let Opened { first: Relayed::Frame(mut first, _), tunnel, sandbox } = opened? else {
            return Err(broken("the agent sent output before it attached the task"));
        };
        if let Some(attached) = &mut first.attached {
            attached.caller_port = remote.map_or(0, |address| address.port().into());
        }
        let audit = opens.then(Deferred::take_current).unwrap_or_default();
        self.forward_frames(inbound, &tunnel, call.forwarded);
        // The node that the caller has reached wakes the sandbox, and reports its end.
        if call.forwarded {
            return Ok(bulk::response(self.responses(first, tunnel, None, audit)));
        }
        let responses = self.responses(first, tunnel, Some(sandbox.clone()), audit);
        Ok(bulk::response(self.undo_late_suspend(responses, &sandbox, &call)))
    }
}

impl Api {
    /// The sandbox need not run, because the task's last outputs may be waiting.
    async fn resume_task(&self, call: &Call, resume: &v1::ResumeTask, owner: &str) -> Result<Opened, Status> {
        audit::note(|subject| subject.resume(&resume.sandbox_id));
        if !(1..=MAX_TASK_ID_BYTES).contains(&resume.task_id.len()) {
            return Err(rejected(invalid(
                "resume.task_id",
                "must be the id from the first response of the task",
            )));
        }
        let wanted = v1::SandboxRef { sandbox_id: resume.sandbox_id.clone(), ..Default::default() };
        let wanted = only_sandbox_ref(Some(&wanted)).map_err(rejected)?;
        let state = self.read(None, call.deadline).await?.state;
        let sandbox = call.scope().find(&state, &wanted).map_err(rejected)?.clone();
        check_entry(call, &state, &sandbox)?;
        let agent = sandbox.status.agent.as_ref().ok_or_else(|| {
            let text = format!(
                "the task has ended with sandbox {}, which is {}",
                sandbox.spec.name,
                sandbox.status.phase_name()
            );
            Problem::new(Reason::TaskNotFound, text).status()
        })?;
        let request =
            v1::RunTaskRequest { message: Some(Message::Resume(resume.clone())), owner: owner.to_owned() };
        let route = self
            .route(
                &state,
                agent,
                (&sandbox.id, &sandbox.spec.name.namespace),
                Kind::Resumable(request.clone()),
                call,
                "the sandbox",
            )
            .await?;
        let Attached { first, tunnel } = self.attach(route, request, None).await?;
        // A restarted agent does not count a waiting task as use.
        if !call.forwarded && sandbox.status.is_suspended() && sandbox.status.idle_timed_out() {
            Box::pin(self.wake(&sandbox, &call.actor, call.deadline)).await?;
        }
        Ok(Opened { first, tunnel, sandbox })
    }

    /// Waits for the first frame of a tunnel. Nothing has started before it, so a failure of the path invites a retry.
    pub(super) async fn attach(
        &self,
        route: Route,
        request: v1::RunTaskRequest,
        starts_in: Option<&Sandbox>,
    ) -> Result<Attached, Status> {
        let resumes = matches!(request.message, Some(Message::Resume(_)));
        let mut tunnel = match route {
            Route::Direct(tunnel) => tunnel,
            Route::Detour(detour) => {
                self.unless_stopped(detour.run_task(request, &self.inner.tasks)).await??
            }
        };
        let failure = match self.unless_stopped(self.within_start(tunnel.up.recv(), starts_in)).await? {
            Ok(Some(Ok(first))) => return Ok(Attached { first, tunnel }),
            Ok(Some(Err(failure))) => failure,
            Ok(None) | Err(_) => return Err(unavailable("the agent did not attach the task")),
        };
        let reason = match (failure.kind(), resumes) {
            (TunnelFailureKind::Unspecified, _) => return Err(unavailable(&failure.reason)),
            (TunnelFailureKind::NotSupported, false) => Reason::NotResumable,
            (_, false) => return Err(failed(failure, Reason::ExecBroken)),
            (TunnelFailureKind::CanNotStart, true) => Reason::TaskNotStarted,
            (TunnelFailureKind::PermissionDenied, true) => Reason::PermissionDenied,
            (TunnelFailureKind::Invalid, true) => Reason::InvalidResume,
            (_, true) => Reason::TaskNotFound,
        };
        Err(Problem::new(reason, failure.reason).status())
    }

    /// Passes the caller's frames on in the background, and then what the end of its call means.
    fn forward_frames(
        &self,
        mut inbound: Streaming<v1::RunTaskRequest>,
        tunnel: &Tunnel,
        is_forwarded: bool,
    ) {
        let down = tunnel.down.clone();
        let end = tunnel.end.clone();
        let stop = self.parts().stop.clone();
        let forward = async move {
            let denial = loop {
                match inbound.message().await {
                    Ok(Some(v1::RunTaskRequest { message: Some(Message::Frame(frame)), .. })) => {
                        send(&down, frame).await
                    }
                    // A second open, or a message of a newer client.
                    Ok(Some(_)) => {}
                    Ok(None) => break None,
                    Err(status) => break status.get_details_error_info().map(|_| status.code()),
                }
            };
            match denial {
                // The other node sends its own close. Without a quorum, the credential may well be valid.
                _ if is_forwarded || denial == Some(Code::Unavailable) => {}
                Some(Code::Unauthenticated | Code::PermissionDenied) => {
                    send(&down, TaskClose::Now.into()).await
                }
                _ => send(&down, TaskClose::UnlessResumed.into()).await,
            }
        };
        self.inner.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = forward => {}
                () = async { end.cancelled().await; sleep(CLOSE_TIMEOUT).await } => {}
            }
        });
    }

    /// The task's frames. With a `sandbox`, they also reflect its pause, its end and its egress rules.
    fn responses(
        &self,
        first: Box<v1::RunTaskResponse>,
        tunnel: Tunnel,
        mut sandbox: Option<Sandbox>,
        mut audit: Deferred,
    ) -> Responses {
        let api = self.clone();
        let mut denied = match (&sandbox, &first.attached) {
            (Some(sandbox), Some(task)) if task.is_reverse => self.until_reverse_denied(sandbox),
            _ => Box::pin(std::future::pending()),
        };
        // A connection ends with a pause. It has no exit that could report the end of the sandbox.
        let of_connection =
            sandbox.take_if(|_| first.attached.as_ref().is_some_and(|task| task.is_connection));
        let mut paused = match of_connection {
            Some(sandbox) => self.until_paused(&sandbox),
            None => Box::pin(std::future::pending()),
        };
        let responses = stream! {
            // All of it must move here, because dropping its guard would end the requests.
            let mut tunnel = tunnel;
            yield Ok(*first);
            let status = loop {
                let received = tokio::select! {
                    biased;
                    () = api.parts().stop.cancelled() => break shutting_down(),
                    status = &mut denied => {
                        let _ = timeout(CLOSE_TIMEOUT, send(&tunnel.down, TaskClose::Now.into())).await;
                        break status;
                    }
                    () = &mut paused => {
                        let _ = timeout(CLOSE_TIMEOUT, send(&tunnel.down, TaskClose::Now.into())).await;
                        break broken("the sandbox was paused");
                    }
                    received = tunnel.up.recv() => received,
                };
                let mut frame = match received {
                    Some(Ok(Relayed::Frame(frame, failure))) => with_error(*frame, failure, &mut audit),
                    Some(Ok(_)) => continue,
                    Some(Err(failure)) => break unavailable(&failure.reason),
                    None => return,
                };
                match (frame.output.as_mut().and_then(|output| output.output.as_mut()), &sandbox) {
                    (Some(Output::Started(started)), _) if has_exited(started) => sandbox = None,
                    (Some(Output::Exited(exited)), Some(sandbox)) => {
                        let mut setting = Box::pin(api.set_sandbox_end(sandbox, exited));
                        while timeout(KEEPALIVE, &mut setting).await.is_err() {
                            yield Ok(v1::RunTaskResponse::default());
                        }
                    }
                    _ => {}
                }
                yield Ok(frame);
            };
            yield Err(status);
        };
        responses.boxed()
    }
}

/// Converts a task's failure. The first output, or the failure in its place, is the call's outcome in the audit log.
fn with_error(
    mut frame: v1::RunTaskResponse,
    failure: Option<v1::TunnelFailure>,
    audit: &mut Deferred,
) -> v1::RunTaskResponse {
    if let Some(failure) = failure {
        frame.error = Some(refusal(&failed(session::explained(failure), Reason::ExecBroken)));
    }
    if frame.sequence == 1 {
        let status = frame.error.as_ref().map(|error| {
            let details = ErrorDetails::with_error_info(&error.reason, "sandkeeper", []);
            Status::with_error_details(error.code.into(), &error.message, details)
        });
        audit.log(status.as_ref());
    }
    frame
}

fn has_exited(started: &v1::ExecStarted) -> bool {
    started.process.as_ref().is_some_and(|process| process.exit_code.is_some())
}

/// If the tunnel has ended, the responses report that.
async fn send(down: &mpsc::Sender<v1::TunnelDown>, frame: v1::CallerFrame) {
    let _ = down.send(v1::TunnelDown { input: None, frame: Some(frame) }).await;
}
