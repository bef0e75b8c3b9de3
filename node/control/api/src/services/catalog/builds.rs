//! `BuildService`, and the task and result of a build for the leader's runner.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::{StreamExt, stream};
use prost::Message;
use sandkeeper_async::try_blocking;
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_leader::secrets::BUILD_SECRETS;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::build_service_server::BuildService;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_statemachine::{
    BlobDigest, Build, BuildFailure, CatalogAction, Label, Phase, Rejection, State,
};
use sandkeeper_vocabulary::nanos::MILLISECOND;
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, Response, Status};
use uuid::Uuid;

use crate::access::audit;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::build::{self as convert, BuildQuery, BuildRef, BuildStart};
use crate::services::convert::image::NewBlob;
use crate::services::convert::{MAX_REQUEST_BYTES, Page, invalid};
use crate::services::scope::Confined;
use crate::services::status::{RpcResult, fault, rejected, shutting_down};

/// How long a read of the log waits for new entries.
const LOG_WAIT: Duration = Duration::from_secs(2);
/// How long it waits while the warm instances of the build's templates are being replaced.
const ROLLOUT_POLL: Duration = Duration::from_millis(500);
/// An agent's limit for a log, with a margin.
const MAX_LOG_BYTES: u64 = 9 << 20;
const LOG_PAGE_BYTES: usize = 512 * 1024;

struct LogPage {
    entries: Vec<v1::BuildLogEntry>,
    is_last: bool,
}

fn find(state: &State, namespace: &Label, id: Uuid) -> Result<Arc<Build>, Status> {
    state.build(namespace, id).cloned().ok_or_else(|| rejected(Rejection::BuildNotFound(id)))
}

#[sandkeeper_macros::service]
impl BuildService for Api {
    async fn start_build(
        &self,
        request: Request<v1::StartBuildRequest>,
    ) -> RpcResult<v1::StartBuildResponse> {
        let Confined { call, mut wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        self.seal_build(&mut wire)?;
        let BuildStart { namespace, build: mut new } = convert::start(&wire).map_err(rejected)?;
        let id = new.id;
        audit::note(|subject| subject.object(&namespace, id));
        if let Some(secrets) = wire.secrets.take().filter(|secrets| secrets.encoded_len() > 0) {
            let keys = self.secret_keys()?;
            let text = BASE64_STANDARD.encode(secrets.encode_to_vec());
            new.input.secrets = Some(keys.seal(namespace.as_str(), &id.to_string(), BUILD_SECRETS, &text));
        }
        if let Some(spec) = &mut wire.template_spec {
            spec.secret_envs.clear();
        }
        new.request = self.store_message(&call, &namespace, wire.encode_to_vec()).await?;
        self.change_catalog(&call.actor, &namespace, CatalogAction::StartBuild(new)).await?;
        let read = self.read(None, call.deadline).await?;
        let build = Some(convert::build(&read.state, &namespace, &*find(&read.state, &namespace, id)?));
        Ok(Response::new(v1::StartBuildResponse { header: Some(self.header(&read)), build }))
    }

    async fn get_build(&self, request: Request<v1::GetBuildRequest>) -> RpcResult<v1::GetBuildResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let BuildRef { namespace, id } = convert::build_ref(wire.r#ref).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let mut build = Some(convert::build(&read.state, &namespace, &*find(&read.state, &namespace, id)?));
        call.scope().redact_builds(&mut build);
        Ok(Response::new(v1::GetBuildResponse { header: Some(self.header(&read)), build }))
    }

    async fn list_builds(
        &self,
        request: Request<v1::ListBuildsRequest>,
    ) -> RpcResult<v1::ListBuildsResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let query = BuildQuery::decode(&wire).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        // A filter on labels may read thousands of builds.
        let Page { items: mut builds, next_token: next_page_token } =
            read.scan(move |state| Ok(query.page(state))).await?;
        call.scope().redact_builds(&mut builds);
        Ok(Response::new(v1::ListBuildsResponse {
            header: Some(self.header(&read)),
            builds,
            next_page_token,
        }))
    }

    async fn read_build_log(
        &self,
        request: Request<v1::ReadBuildLogRequest>,
    ) -> RpcResult<v1::ReadBuildLogResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let BuildRef { namespace, id } = convert::build_ref(wire.r#ref).map_err(rejected)?;
        let mut read = self.read(None, call.deadline).await?;
        let mut build = find(&read.state, &namespace, id)?;
        let mut entries = Vec::new();
        let mut end = false;
        if build.input().is_some() {
            let wait = LOG_WAIT.min(call.deadline.saturating_duration_since(Instant::now()) / 3);
            // Holding a state forces copy-on-write.
            read.state = State::new();
            entries = self.unless_stopped(self.live_log(&call, &build, wire.offset, wait, wire.wait)).await?;
            read.state = self.parts().raft.replica().state();
            build = find(&read.state, &namespace, id)?;
        }
        if build.result().is_some() && entries.is_empty() {
            let page = self.stored_log(&read.state, &namespace, &build, wire.offset).await?;
            entries = page.entries;
            end = page.is_last;
        }
        // A build is complete only when its templates have no warm instance with the old image.
        if end && read.state.is_rolling_out_build(&namespace, &build) {
            end = false;
            if wire.wait && entries.is_empty() {
                let wait = ROLLOUT_POLL.min(call.deadline.saturating_duration_since(Instant::now()) / 3);
                tokio::time::sleep(wait).await;
            }
        }
        let build = Some(convert::build(&read.state, &namespace, &build));
        Ok(Response::new(v1::ReadBuildLogResponse { header: Some(self.header(&read)), build, entries, end }))
    }

    async fn cancel_build(
        &self,
        request: Request<v1::CancelBuildRequest>,
    ) -> RpcResult<v1::CancelBuildResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let BuildRef { namespace, id } = convert::build_ref(wire.r#ref).map_err(rejected)?;
        // The log ends with the build's sandbox. An agent or a store that fails must not prevent the cancel.
        let limit = LOG_WAIT.min(call.deadline.saturating_duration_since(Instant::now()) / 3);
        let log = timeout(limit, Box::pin(self.save_live_log(&call, &namespace, id))).await.ok().flatten();
        self.change_catalog(&call.actor, &namespace, CatalogAction::CancelBuild { id, log }).await?;
        Ok(Response::new(v1::CancelBuildResponse {
            header: Some(self.header(&self.read(None, call.deadline).await?)),
        }))
    }
}

impl Api {
    async fn store_message(
        &self,
        call: &Call,
        namespace: &Label,
        encoded: Vec<u8>,
    ) -> Result<BlobDigest, Status> {
        let size = Some(encoded.len() as u64);
        let blob =
            NewBlob { namespace: namespace.clone(), digest: None, size, alias: None, is_for_index: false };
        Ok(self.upload(call.actor.clone(), blob, stream::iter([Ok(encoded.into())]).boxed()).await?.digest)
    }

    /// Stores the log that an unfinished build has so far.
    async fn save_live_log(&self, call: &Call, namespace: &Label, id: Uuid) -> Option<BlobDigest> {
        let build = find(&self.read(None, call.deadline).await.ok()?.state, namespace, id).ok()?;
        let mut log = v1::BuildLog::default();
        let mut bytes = 0;
        loop {
            let page = self.live_log(call, &build, log.entries.len() as u64, LOG_WAIT, false).await;
            let page = v1::BuildLog { entries: page };
            let size = page.encoded_len();
            bytes += size as u64;
            if bytes > MAX_LOG_BYTES {
                break;
            }
            log.entries.extend(page.entries);
            // A page that is far from full was the last, though a step may still be writing.
            if size < LOG_PAGE_BYTES / 4 {
                break;
            }
        }
        if log.entries.is_empty() {
            return None;
        }
        self.store_message(call, namespace, log.encode_to_vec()).await.ok()
    }

    /// The next entries of an unfinished build. There are none while its agent is unreachable.
    async fn live_log(
        &self,
        call: &Call,
        build: &Build,
        offset: u64,
        wait: Duration,
        waits: bool,
    ) -> Vec<v1::BuildLogEntry> {
        let replica = self.parts().raft.replica();
        let id = &build.sandbox;
        let until = Instant::now() + wait;
        let phase = |view: &View| {
            view.state.build_in(id).and(view.state.sandbox(id)).map(|sandbox| sandbox.status.phase)
        };
        let before = replica.look(|view| phase(view));
        if before == Some(Phase::Running) {
            let sandbox = Some(v1::SandboxRef { sandbox_id: id.to_string(), ..v1::SandboxRef::default() });
            let task = Task::BuildLog(v1::BuildLogTask {
                offset,
                wait_millis: if waits { wait.as_millis() as u64 } else { 0 },
            });
            match timeout(2 * wait, Box::pin(self.run_task(call, sandbox, task))).await {
                Ok(Ok(v1::TaskResult { build_log: Some(log), .. })) if !log.entries.is_empty() => {
                    return log.entries;
                }
                Ok(Err(status)) => {
                    tracing::debug!(build = %build.id, %status, "cannot read the log of a running build")
                }
                _ => {}
            }
        }
        // Nothing was read. A caller that follows the log would otherwise ask again at once.
        if waits && before.is_some() {
            self.parts()
                .waiters
                .until(id, replica, until, |view: &View| (phase(view) != before).then_some(()))
                .await;
        }
        Vec::new()
    }

    /// A page of a finished build's log.
    async fn stored_log(
        &self,
        state: &State,
        namespace: &Label,
        build: &Build,
        offset: u64,
    ) -> Result<LogPage, Status> {
        let Some(digest) = build.result().and_then(|result| result.log) else {
            return Ok(LogPage { entries: Vec::new(), is_last: true });
        };
        let _permit = self.begin_transfer(namespace).await?;
        let encoded = self.read_blob(state, namespace, digest, MAX_LOG_BYTES).await?;
        let page = try_blocking(move || {
            let log =
                v1::BuildLog::decode(&encoded[..]).map_err(|_| fault("the build's log cannot be decoded"))?;
            let mut rest = log.entries.into_iter().skip(offset as usize);
            let mut page = Vec::new();
            let mut bytes = 0;
            while bytes < LOG_PAGE_BYTES
                && let Some(entry) = rest.next()
            {
                bytes += entry.encoded_len();
                page.push(entry);
            }
            Ok(LogPage { entries: page, is_last: rest.len() == 0 })
        });
        page.await.map_err(|_| shutting_down())?
    }

    /// What the agent of an unfinished build needs.
    pub(in crate::services) async fn build_task(
        &self,
        state: &State,
        namespace: &Label,
        build: &Build,
    ) -> Result<v1::BuildTask, Status> {
        let input = build.input().ok_or_else(|| fault("the build has finished"))?;
        let encoded = self.read_blob(state, namespace, build.request, MAX_REQUEST_BYTES as u64).await?;
        let request = v1::StartBuildRequest::decode(&encoded[..])
            .map_err(|_| fault("the build's request cannot be decoded"))?;
        let open = |sealed: &String| {
            let text = self.parts().secrets.open(namespace.as_str(), BUILD_SECRETS, sealed);
            let secrets =
                text.and_then(|text| v1::BuildSecrets::decode(&BASE64_STANDARD.decode(text).ok()?[..]).ok());
            secrets.ok_or_else(|| {
                Status::failed_precondition(
                    "cannot decrypt the build's secrets; give every control node the same secrets key",
                )
            })
        };
        let secrets = input.secrets.as_ref().map(open).transpose()?;
        let max_disk = state
            .sandbox(&build.sandbox)
            .and_then(|sandbox| sandbox.spec.template.options().build_disk_bytes);
        Ok(v1::BuildTask {
            max_disk_bytes: max_disk.unwrap_or(0),
            recipe: request.recipe,
            secrets,
            timeout_millis: (input.timeout / MILLISECOND).unsigned_abs(),
        })
    }

    /// The command that records an agent's result, or the error that took its place. Fails if another attempt may help.
    pub(in crate::services) async fn finish_build(
        &self,
        namespace: &Label,
        id: Uuid,
        result: Result<v1::BuildResult, Status>,
    ) -> Result<CatalogAction, Status> {
        let log = result.as_ref().ok().and_then(|result| result.log.parse().ok());
        // The inner error is the failure of the build itself.
        let image = async {
            let result = result?;
            if let Some(failure) = result.failure {
                return Ok(Err(convert::failure(failure)));
            }
            let digest = result.digest.parse().map_err(|rule: &str| rejected(invalid("digest", rule)))?;
            let state = self.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state;
            self.image_content(&state, namespace, digest).await.map(Ok)
        };
        let image = match image.await {
            Ok(image) => image,
            Err(status)
                if matches!(
                    status.code(),
                    Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted
                ) =>
            {
                return Err(status);
            }
            Err(status) => Err(BuildFailure::new(status.message())),
        };
        Ok(CatalogAction::FinishBuild { id, image, log })
    }
}
