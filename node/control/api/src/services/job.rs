//! `JobService`.

use sandkeeper_async::try_blocking;
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::job_service_server::JobService;
use sandkeeper_statemachine::{
    CASE_LINKS_SINCE, Command, Job, JobCommand, JobGroup, Label, Outcome, Rejection, SandboxId, State,
};
use tonic::{Request, Response, Status};

use super::call::{Call, DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE, RESPONSE_MARGIN};
use super::convert::{Fields, job as convert};
use super::scope::Confined;
use super::status::{RpcResult, fault, rejected};
use super::{Api, Read};
use crate::access::audit;

const DEFAULT_LISTED: u32 = 100;
const MAX_LISTED: u32 = 500;
const CALLBACKS_PER_PAGE: usize = 256;

/// Finds a job. The id of another namespace's or owner's job gives the error of an id that never existed.
fn find<'a>(state: &'a State, id: &SandboxId, call: &Call) -> Result<&'a Job, Status> {
    let scope = call.scope();
    let is_visible = |job: &&Job| {
        let is_hidden = scope.namespace().is_some_and(|own| *own != job.name.namespace)
            || !call.reach.includes(job.owner.as_ref());
        audit::note(|subject| {
            subject.sandbox(id, &job.name);
            subject.is_hidden = is_hidden;
        });
        !is_hidden
    };
    state.job(id).filter(is_visible).ok_or_else(|| rejected(Rejection::JobNotFound(id.to_string())))
}

impl Api {
    /// Submits a command about a callback, and returns a state that includes it.
    async fn change_callback(&self, call: Call, command: JobCommand) -> Result<Read, Status> {
        let command = Command::Job(Box::new(command));
        self.submit(sandkeeper_statemachine::Request { actor: call.actor, id: None, command }, call.deadline)
            .await?;
        self.read(None, call.deadline).await
    }
}

#[sandkeeper_macros::service]
impl JobService for Api {
    async fn submit_job(&self, request: Request<v1::SubmitJobRequest>) -> RpcResult<v1::SubmitJobResponse> {
        let Confined { call, mut wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        audit::note(|subject| subject.namespace(&wire.namespace));
        // An older leader would send a link to the agent without its data.
        if let Some(field) = wire.task.as_ref().and_then(v1::JobTask::rule_field)
            && self.read(None, call.deadline).await?.state.cluster_version() < CASE_LINKS_SINCE
        {
            let rule = format!("{field} needs cluster version {CASE_LINKS_SINCE}");
            return Err(rejected(Rejection::invalid("task", rule)));
        }
        self.seal_job(&mut wire)?;
        let command = convert::submit(wire, call.actor.clone(), &self.parts().retention);
        let (id, revision, duplicate) = match self.submit(command.map_err(rejected)?, call.deadline).await? {
            Outcome::Sandbox { sandbox, revision, duplicate } => (sandbox.id.clone(), revision, duplicate),
            Outcome::Gone { id, revision, duplicate, .. } => (id, revision, duplicate),
            _ => return Err(fault("unexpected outcome for a job")),
        };
        // The job is in the same entry as its sandbox.
        let applied = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: revision };
        let state = self.read(Some(applied), call.deadline).await?.state;
        let job = Some(convert::job(find(&state, &id, &call)?, &state));
        Ok(Response::new(v1::SubmitJobResponse {
            header: Some(self.header_written(revision)),
            job,
            duplicate,
        }))
    }

    async fn get_job(&self, request: Request<v1::GetJobRequest>) -> RpcResult<v1::GetJobResponse> {
        let call = Call::from_request(
            &request,
            if request.get_ref().wait { DEFAULT_LONG_DEADLINE } else { DEFAULT_DEADLINE },
        )?;
        let wire = request.into_inner();
        let id = convert::job_id(&wire.job_id).map_err(rejected)?;
        let mut read = self.read(wire.read, call.deadline).await?;
        if wire.wait && find(&read.state, &id, &call)?.input().is_some() {
            // Holding a state forces copy-on-write.
            read.state = State::new();
            let replica = self.parts().raft.replica();
            let is_over =
                |view: &View| view.state.job(&id).is_none_or(|job| job.input().is_none()).then_some(());
            let wait = self.parts().waiters.until(&id, replica, call.deadline - RESPONSE_MARGIN, is_over);
            read.state = self
                .unless_cut_off(wait)
                .await?
                .map_or_else(|| replica.state(), |(view, ())| view.state.clone());
        }
        let job = Some(convert::job(find(&read.state, &id, &call)?, &read.state));
        Ok(Response::new(v1::GetJobResponse { header: Some(self.header(&read)), job }))
    }

    async fn list_jobs(&self, request: Request<v1::ListJobsRequest>) -> RpcResult<v1::ListJobsResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let namespace: Option<Label> = fields.optional("namespace", &wire.namespace);
        fields.require(wire.limit <= MAX_LISTED, "limit", format!("must be at most {MAX_LISTED}"));
        fields.done().map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let header = Some(self.header(&read));
        let state = read.state;
        let list = try_blocking(move || {
            let limit = if wire.limit == 0 { DEFAULT_LISTED } else { wire.limit };
            let namespace = namespace.as_ref();
            let group = match wire.tag.as_str() {
                _ if wire.unfinished => JobGroup::Unfinished,
                "" => JobGroup::All,
                tag => JobGroup::Tagged(tag.into()),
            };
            // No group has the unfinished jobs of a tag, so all unfinished jobs are read.
            let checks_tag = wire.unfinished && !wire.tag.is_empty();
            let has_tag = |job: &Job| job.note.as_ref().is_some_and(|note| note.tag == wire.tag);
            let is_wanted =
                |job: &Job| call.reach.includes(job.owner.as_ref()) && (!checks_tag || has_tag(job));
            let checks_each = checks_tag || call.reach.limit().is_some();
            let ids = || {
                let all = state.newest_jobs(namespace, &group);
                all.filter(|id| !checks_each || state.job(id).is_some_and(is_wanted))
            };
            let total = if checks_each { ids().count() as u64 } else { state.count_jobs(namespace, &group) };
            let page = ids().skip(wire.offset as usize).take(limit as usize).filter_map(|id| state.job(id));
            let jobs = page.map(|job| convert::listed(job, &state)).collect();
            v1::ListJobsResponse { header, jobs, total }
        });
        list.await.map(Response::new).map_err(|_| fault("cannot list jobs"))
    }

    async fn delete_job(&self, request: Request<v1::DeleteJobRequest>) -> RpcResult<v1::DeleteJobResponse> {
        let header = Some(self.delete(self.decode(request, convert::delete)?).await?);
        Ok(Response::new(v1::DeleteJobResponse { header }))
    }

    async fn list_job_callbacks(
        &self,
        request: Request<v1::ListJobCallbacksRequest>,
    ) -> RpcResult<v1::ListJobCallbacksResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let after: Option<SandboxId> = fields.optional("page_token", &request.get_ref().page_token);
        fields.done().map_err(rejected)?;
        let read = self.read(None, call.deadline).await?;
        let now = read.state.now(wall());
        let page: Vec<_> = read.state.due_callbacks(after).take(CALLBACKS_PER_PAGE).collect();
        let unclaimed = page.iter().filter(|(_, callback)| callback.holder(now).is_none());
        let callbacks = unclaimed.map(|(job, callback)| v1::JobCallback {
            job_id: job.id.to_string(),
            namespace: job.name.namespace.to_string(),
            url: callback.url.clone(),
        });
        let last = page.get(CALLBACKS_PER_PAGE - 1);
        Ok(Response::new(v1::ListJobCallbacksResponse {
            header: Some(self.header(&read)),
            callbacks: callbacks.collect(),
            next_page_token: last.map_or_default(|(job, _)| job.id.to_string()),
        }))
    }

    async fn claim_job_callback(
        &self,
        request: Request<v1::ClaimJobCallbackRequest>,
    ) -> RpcResult<v1::ClaimJobCallbackResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.into_inner();
        let id = convert::job_id(&wire.job_id).map_err(rejected)?;
        let holder = wire.holder;
        let read = self.change_callback(call, JobCommand::ClaimCallback { id: id.clone(), holder }).await?;
        let claim = read.state.job(&id).and_then(|job| job.due_callback()?.claim);
        let claimed = claim.is_some_and(|(current, _)| current == holder);
        Ok(Response::new(v1::ClaimJobCallbackResponse { header: Some(self.header(&read)), claimed }))
    }

    async fn finish_job_callback(
        &self,
        request: Request<v1::FinishJobCallbackRequest>,
    ) -> RpcResult<v1::FinishJobCallbackResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let id = convert::job_id(&request.get_ref().job_id).map_err(rejected)?;
        let read = self.change_callback(call, JobCommand::FinishCallback(id)).await?;
        Ok(Response::new(v1::FinishJobCallbackResponse { header: Some(self.header(&read)) }))
    }

    async fn get_job_queue(
        &self,
        request: Request<v1::GetJobQueueRequest>,
    ) -> RpcResult<v1::GetJobQueueResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let namespace: Option<Label> = fields.optional("namespace", &wire.namespace);
        let pool = fields.label_or_default("pool", &wire.pool);
        fields.done().map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let queue = read.state.job_queue(namespace.as_ref(), &pool);
        Ok(Response::new(v1::GetJobQueueResponse {
            header: Some(self.header(&read)),
            waiting: queue.waiting,
            running: queue.running,
            slots: queue.slots,
            available_slots: queue.available_slots,
        }))
    }
}
