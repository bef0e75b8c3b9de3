//! `SandboxService`: create, get, update and terminate.

pub(super) mod agent_terms;
pub(super) mod batch;
pub(super) mod create_stream;
mod expiry;
pub(super) mod explain;
pub(super) mod fork;
mod image;
mod kept_files;
mod layer_copies;
pub(super) mod list;
pub(super) mod pages;
mod resize;
pub(super) mod scan;
pub(super) mod wait;

use std::sync::Arc;

use futures::stream::BoxStream;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::sandbox_service_server::SandboxService;
use sandkeeper_statemachine::{
    BOXES_SINCE, Command, Mode, Outcome, Request as CoreRequest, RequestKey, Revision, Sandbox, VOLUMES_SINCE,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::call::{Call, DEFAULT_CHECKPOINT_DEADLINE, DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE};
use super::convert::sandbox::target::only_sandbox_ref;
use super::convert::sandbox::{self as convert, create, request as sandbox_request};
use super::scope::Confined;
use super::submit::Submission;
use crate::access::audit;

use super::status::{RpcResult, fault, rejected};
use super::{Api, Read};
use crate::limits::CreateRate;

/// A sandbox after a command.
struct Written {
    sandbox: v1::Sandbox,
    /// The revision of the record.
    at: Revision,
    /// The revision of the command's first event.
    revision: Revision,
    duplicate: bool,
}

impl Api {
    /// Submits a command about a sandbox.
    async fn change_sandbox(&self, request: CoreRequest, deadline: Instant) -> Result<Written, Status> {
        let outcome = self.submit(request, deadline).await?;
        self.encode_outcome(outcome, deadline).await
    }

    /// Like [`Self::change_sandbox`], and waits for the sandbox's agent. Also returns a warning if that has not confirmed
    /// the change.
    async fn change_terms(
        &self,
        request: CoreRequest,
        deadline: Instant,
    ) -> Result<(Written, String), Status> {
        let written = self.change_sandbox(request, deadline).await?;
        let warning = match written.sandbox.sandbox_id.parse() {
            // Saving takes longer than a confirmation may, and the sandbox's status shows when it is done.
            _ if written.sandbox.suspension() == v1::Suspension::Saving => None,
            Ok(id) => self.confirm_terms(&id, written.at, deadline).await,
            Err(_) => None,
        };
        Ok((written, warning.unwrap_or_default()))
    }

    async fn encode_outcome(&self, outcome: Outcome, deadline: Instant) -> Result<Written, Status> {
        match outcome {
            Outcome::Sandbox { sandbox, revision, duplicate } => {
                let at = sandbox.status.revision.max(revision);
                Ok(Written {
                    sandbox: self.describe_sandbox(&sandbox, deadline).await,
                    at,
                    revision,
                    duplicate,
                })
            }
            Outcome::Gone { id, name, created, revision, duplicate } => {
                let sandbox = convert::gone_named(&id, &name, created);
                Ok(Written { sandbox, at: revision, revision, duplicate })
            }
            _ => Err(fault("unexpected outcome for a sandbox command")),
        }
    }

    /// Encodes a sandbox. Its endpoints name the agent's host, so for a sandbox with ports this waits until a
    /// lagging replica knows the agent.
    async fn describe_sandbox(&self, sandbox: &Sandbox, deadline: Instant) -> v1::Sandbox {
        let replica = self.parts().raft.replica();
        if replica.look(|view| convert::lacks_agent(sandbox, &view.state)) {
            // If the wait fails, respond with what is known.
            let _ = Box::pin(replica.reach_revision(sandbox.status.revision, deadline)).await;
        }
        replica.look(|view| convert::sandbox(sandbox, &view.state))
    }

    async fn create(
        &self,
        request: Request<v1::CreateSandboxRequest>,
    ) -> RpcResult<v1::CreateSandboxResponse> {
        let strong = request.get_ref().mode() == v1::Mode::Strong || !request.get_ref().template.is_empty();
        let Confined { call, mut wire } =
            Call::confined(request, if strong { DEFAULT_LONG_DEADLINE } else { DEFAULT_DEADLINE })?;
        self.seal_create(&mut wire)?;
        let request = create::create(wire, call.actor, &self.parts().retention).map_err(rejected)?;
        self.run_create(&Arc::new(request), call.deadline).await.map(Response::new)
    }

    /// Submits a create. A STRONG create also waits until the sandbox runs.
    pub(super) async fn run_create(
        &self,
        request: &Arc<CoreRequest>,
        deadline: Instant,
    ) -> Result<v1::CreateSandboxResponse, Status> {
        let waits_for = strong_key(request);
        let timer = self.parts().metrics.creates.start(if waits_for.is_some() { "strong" } else { "fast" });
        let created = self.submit_create(request, waits_for, deadline).await;
        timer.finish(created.as_ref().map(|response| response.duplicate));
        created
    }

    async fn submit_create(
        &self,
        request: &Arc<CoreRequest>,
        waits_for: Option<RequestKey>,
        deadline: Instant,
    ) -> Result<v1::CreateSandboxResponse, Status> {
        let began = Instant::now();
        let written = match (waits_for, self.submit(Arc::clone(request), deadline).await?) {
            (Some(key), Outcome::Sandbox { sandbox, revision, duplicate }) => {
                let wait::Ran { sandbox: running, revision: at } =
                    Box::pin(self.until_it_runs(&sandbox, revision, &key, deadline)).await?;
                if sandbox.spec.template.is_claimed()
                    && self.parts().raft.replica().look(|view| view.state.is_claim_with_egress(&sandbox))
                {
                    Box::pin(self.confirm_egress(&sandbox.id, at, Some(&key.id), deadline)).await?;
                }
                Written { sandbox: running, at, revision, duplicate }
            }
            (_, outcome) => self.encode_outcome(outcome, deadline).await?,
        };
        if !written.sandbox.template.is_empty() && !written.duplicate {
            self.parts().metrics.templates.observe(written.sandbox.claimed, began.elapsed());
        }
        Ok(v1::CreateSandboxResponse {
            header: Some(self.header_written(written.at)),
            sandbox: Some(written.sandbox),
            revision: written.revision,
            duplicate: written.duplicate,
        })
    }
}

/// The request key of a STRONG create, or `None` for other requests.
pub(super) fn strong_key(request: &CoreRequest) -> Option<RequestKey> {
    match &request.command {
        Command::CreateSandbox(create) | Command::CreateInStream { create, .. }
            if create.spec.mode == Mode::Strong =>
        {
            let namespace = Some(create.spec.name.namespace.clone());
            Some(RequestKey { namespace, id: create.spec.request_id.clone() })
        }
        _ => None,
    }
}

#[sandkeeper_macros::service]
impl SandboxService for Api {
    async fn create_sandbox(
        &self,
        request: Request<v1::CreateSandboxRequest>,
    ) -> RpcResult<v1::CreateSandboxResponse> {
        self.create(request).await
    }

    type CreateSandboxesStream = BoxStream<'static, Result<v1::CreateSandboxesResponse, Status>>;

    async fn create_sandboxes(
        &self,
        request: Request<Streaming<v1::CreateSandboxesRequest>>,
    ) -> RpcResult<Self::CreateSandboxesStream> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let creates = CreateRate::from_request(&request).pace(request.into_inner());
        self.create_stream(creates, call.actor).map(Response::new)
    }

    async fn batch_create_sandboxes(
        &self,
        request: Request<v1::BatchCreateSandboxesRequest>,
    ) -> RpcResult<v1::BatchCreateSandboxesResponse> {
        CreateRate::from_request(&request).take(request.get_ref().creates.len())?;
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let timer = self.parts().metrics.creates.start("batch");
        let created = self.create_batch(wire, call).await;
        timer.finish(created.as_ref().map(|response| response.duplicate));
        let created = created?;
        created.sandboxes.iter().filter(|_| !created.duplicate).for_each(audit::log_create);
        Ok(Response::new(created))
    }

    async fn get_sandbox(
        &self,
        request: Request<v1::GetSandboxRequest>,
    ) -> RpcResult<v1::GetSandboxResponse> {
        let Confined { call, wire: request } = Call::confined(request, DEFAULT_DEADLINE)?;
        let wanted = only_sandbox_ref(request.r#ref.as_ref()).map_err(rejected)?;
        let read: Read = self.read(request.read, call.deadline).await?;
        let scope = call.scope();
        let found = scope.find(&read.state, &wanted).map_err(rejected)?;
        let mut sandbox = Some(convert::sandbox(found, &read.state));
        scope.redact(&mut sandbox);
        let has_grants =
            call.actor.principal().is_none_or(|principal| read.state.may_enter(principal, found).is_ok());
        let may_enter = has_grants && !scope.hides_values() && !found.spec.template.is_warm();
        Ok(Response::new(v1::GetSandboxResponse { header: Some(self.header(&read)), sandbox, may_enter }))
    }

    async fn list_sandboxes(
        &self,
        request: Request<v1::ListSandboxesRequest>,
    ) -> RpcResult<v1::ListSandboxesResponse> {
        let Confined { call, mut wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        self.select_owner(&mut wire, &call)?;
        let mut page = self.list_page(wire, call.deadline).await?;
        call.scope().redact(&mut page.sandboxes);
        Ok(Response::new(page))
    }

    async fn update_sandbox(
        &self,
        request: Request<v1::UpdateSandboxRequest>,
    ) -> RpcResult<v1::UpdateSandboxResponse> {
        let may_pull = !request.get_ref().image.is_empty();
        let Confined { call, mut wire } =
            Call::confined(request, if may_pull { DEFAULT_CHECKPOINT_DEADLINE } else { DEFAULT_DEADLINE })?;
        self.seal_update(&mut wire, &call).await?;
        let deadline = call.deadline;
        let mut command =
            sandbox_request::update(wire, call.actor.clone(), &self.parts().retention).map_err(rejected)?;
        Box::pin(self.pull_new_image(&mut command, &call)).await?;
        Box::pin(self.check_shrink(&command, &call)).await?;
        let changes_terms = matches!(&command.command, Command::UpdateSandbox { update, .. }
            if update.expire_time.is_some() || update.ttl.is_some()
                || update.on_expiry.is_some() || update.resources.is_some()
                || update.failure_policy.is_some() || update.recovery_timeout_seconds.is_some());
        let changes_egress =
            matches!(&command.command, Command::UpdateSandbox { update, .. } if update.egress.is_some());
        let request_id = command.id.as_ref().map(|caller| caller.id.clone());
        let (Written { sandbox, at, .. }, warning) = if changes_terms {
            self.change_terms(command, deadline).await?
        } else {
            (self.change_sandbox(command, deadline).await?, String::new())
        };
        if changes_egress && let Ok(id) = sandbox.sandbox_id.parse() {
            self.confirm_egress(&id, at, request_id.as_ref(), deadline).await?;
        }
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::UpdateSandboxResponse { header, sandbox: Some(sandbox), warning }))
    }

    async fn reset_sandbox(
        &self,
        request: Request<v1::ResetSandboxRequest>,
    ) -> RpcResult<v1::ResetSandboxResponse> {
        let Submission { request: command, deadline } = self.decode(request, sandbox_request::reset)?;
        let Written { sandbox, at, .. } = self.change_sandbox(command, deadline).await?;
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::ResetSandboxResponse { header, sandbox: Some(sandbox) }))
    }

    async fn stop_sandbox(
        &self,
        request: Request<v1::StopSandboxRequest>,
    ) -> RpcResult<v1::StopSandboxResponse> {
        let Written { sandbox, at, .. } = if request.get_ref().keep_files {
            let Confined { call, wire } = Call::confined(request, DEFAULT_CHECKPOINT_DEADLINE)?;
            let command = sandbox_request::stop(&wire, call.actor.clone(), &self.parts().retention);
            let deadline = call.deadline;
            self.encode_outcome(self.stop_keeping_files(command.map_err(rejected)?, call).await?, deadline)
                .await?
        } else {
            let Submission { request: command, deadline } = self.decode(request, sandbox_request::stop)?;
            self.change_sandbox(command, deadline).await?
        };
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::StopSandboxResponse { header, sandbox: Some(sandbox) }))
    }

    async fn start_sandbox(
        &self,
        request: Request<v1::StartSandboxRequest>,
    ) -> RpcResult<v1::StartSandboxResponse> {
        let Submission { request: command, deadline } = self.decode(request, sandbox_request::start)?;
        let Written { sandbox, at, .. } = self.change_sandbox(command, deadline).await?;
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::StartSandboxResponse { header, sandbox: Some(sandbox) }))
    }

    async fn suspend_sandbox(
        &self,
        request: Request<v1::SuspendSandboxRequest>,
    ) -> RpcResult<v1::SuspendSandboxResponse> {
        let Submission { request: command, deadline } = self.decode(request, sandbox_request::suspend)?;
        let (Written { sandbox, at, .. }, warning) = self.change_terms(command, deadline).await?;
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::SuspendSandboxResponse { header, sandbox: Some(sandbox), warning }))
    }

    async fn resume_sandbox(
        &self,
        mut request: Request<v1::ResumeSandboxRequest>,
    ) -> RpcResult<v1::ResumeSandboxResponse> {
        // An older cluster has no saved memory, so no resume needs capacity.
        let version = self.parts().raft.replica().look(|view| view.state.cluster_version());
        request.get_mut().wait_for_capacity &= version >= BOXES_SINCE;
        let Submission { request: command, deadline } = self.decode(request, sandbox_request::resume)?;
        let (Written { sandbox, at, .. }, warning) = self.change_terms(command, deadline).await?;
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::ResumeSandboxResponse { header, sandbox: Some(sandbox), warning }))
    }

    async fn fork_sandbox(
        &self,
        request: Request<v1::ForkSandboxRequest>,
    ) -> RpcResult<v1::ForkSandboxResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_CHECKPOINT_DEADLINE)?;
        let command = sandbox_request::fork(&wire, call.actor.clone(), &self.parts().retention);
        let command = command.map_err(rejected)?;
        let deadline = call.deadline;
        let outcome = self.fork(command, wire.from_last_checkpoint, call).await?;
        let Written { sandbox, at, .. } = self.encode_outcome(outcome, deadline).await?;
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::ForkSandboxResponse { header, sandbox: Some(sandbox) }))
    }

    async fn terminate_sandbox(
        &self,
        mut request: Request<v1::TerminateSandboxRequest>,
    ) -> RpcResult<v1::TerminateSandboxResponse> {
        // An older cluster has no volumes, and its leader may not know the guarded command.
        if request.get_ref().only_without_volumes {
            let deadline = Call::from_request(&request, DEFAULT_DEADLINE)?.deadline;
            let version = self.read(None, deadline).await?.state.cluster_version();
            request.get_mut().only_without_volumes = version >= VOLUMES_SINCE;
        }
        let Submission { request: command, deadline } = self.decode(request, sandbox_request::terminate)?;
        let Written { sandbox, at, .. } = self.change_sandbox(command, deadline).await?;
        let header = Some(self.header_written(at));
        Ok(Response::new(v1::TerminateSandboxResponse { header, sandbox: Some(sandbox) }))
    }

    async fn wait_sandbox(
        &self,
        request: Request<v1::WaitSandboxRequest>,
    ) -> RpcResult<v1::WaitSandboxResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_LONG_DEADLINE)?;
        let mut response = self.wait_for_phase(&wire, &call).await?;
        call.scope().redact(&mut response.sandbox);
        Ok(Response::new(response))
    }

    async fn explain_sandbox(
        &self,
        request: Request<v1::ExplainSandboxRequest>,
    ) -> RpcResult<v1::ExplainSandboxResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut response = self.explain(wire, &call).await?;
        call.scope().redact(&mut response.sandbox);
        Ok(Response::new(response))
    }

    type StreamLogsStream = BoxStream<'static, Result<v1::StreamLogsResponse, Status>>;

    async fn stream_logs(
        &self,
        request: Request<v1::StreamLogsRequest>,
    ) -> RpcResult<Self::StreamLogsStream> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        self.logs(wire, &call).await.map(Response::new)
    }

    async fn get_sandbox_stats(
        &self,
        request: Request<v1::GetSandboxStatsRequest>,
    ) -> RpcResult<v1::GetSandboxStatsResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let task = v1::exec_task::Task::Stats(v1::StatsTask { history: request.get_ref().history });
        let stats = self.run_task(&call, request.into_inner().r#ref, task).await?.stats;
        Ok(Response::new(v1::GetSandboxStatsResponse { stats }))
    }

    type ForwardPortStream = BoxStream<'static, Result<v1::ForwardPortResponse, Status>>;

    async fn forward_port(
        &self,
        request: Request<Streaming<v1::ForwardPortRequest>>,
    ) -> RpcResult<Self::ForwardPortStream> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.forward(request.into_inner(), &call).await.map(Response::new)
    }

    type ExecSandboxStream = BoxStream<'static, Result<v1::ExecSandboxResponse, Status>>;

    async fn exec_sandbox(
        &self,
        request: Request<Streaming<v1::ExecSandboxRequest>>,
    ) -> RpcResult<Self::ExecSandboxStream> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.exec(request.into_inner(), call).await.map(Response::new)
    }
}
