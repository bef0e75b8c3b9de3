//! `BlobService`.

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::blob_service_server::BlobService;
use sandkeeper_statemachine::{Actor, AgentId, BlobAction, CatalogAction, Label, Rejection, Sandbox};
use tonic::{Request, Response, Status, Streaming};

use super::upload::Uploaded;
use super::{commit, wait_for_permit};
use crate::access::{Caller, audit, speaks_for};
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::{image as convert, invalid};
use crate::services::scope::{Confined, Namespaced};
use crate::services::status::{RpcResult, rejected};

type Download = Result<v1::DownloadBlobResponse, Status>;

impl Api {
    /// The actor of a change of blobs, or of a lookup of an image. An agent needs a build in the namespace, a job
    /// whose result may be a blob, a container that is being committed, or an image to index.
    pub(super) async fn builder_or_user(
        &self,
        caller: &Caller,
        call: &Call,
        namespace: &Label,
    ) -> Result<Actor, Status> {
        let Caller::Agent(certificate) = caller else { return Ok(call.actor.clone()) };
        let state = self.read(None, call.deadline).await?.state;
        let builds = state.build_sandboxes().filter(|sandbox| sandbox.spec.name.namespace == *namespace);
        let jobs = state
            .placed_job_sandboxes(Some(namespace))
            .filter(|sandbox| sandbox.spec.template.job_needs.is_some());
        let own =
            state.agents().map(|agent| &agent.spec.agent_id).filter(|agent| speaks_for(certificate, agent));
        let agent = builds
            .chain(jobs)
            .filter_map(Sandbox::holder)
            .chain(commit::in_progress(&state, own, namespace))
            .chain(
                state.indexing().filter(|(image, _)| image.namespace == *namespace).map(|(_, agent)| agent),
            )
            .find(|agent| speaks_for(certificate, agent))
            .cloned();
        let denied =
            || Rejection::PermissionDenied(format!("{caller} runs no build or job in namespace {namespace}"));
        agent.map(Actor::Agent).ok_or_else(denied).map_err(rejected)
    }

    /// The actor of an upload for an index, which no quota limits.
    async fn indexer(&self, caller: &Caller, call: &Call, namespace: &Label) -> Result<Actor, Status> {
        let state = self.read(None, call.deadline).await?.state;
        let is_caller = |agent: &&AgentId| match caller {
            Caller::Agent(certificate) => speaks_for(certificate, agent),
            // An open cluster cannot tell its agents from others.
            Caller::Anonymous => true,
            Caller::Client(_) | Caller::Node(_) => false,
        };
        let indexing = state.indexing().filter(|(image, _)| image.namespace == *namespace);
        let agent = indexing.map(|(_, agent)| agent).find(is_caller).cloned();
        let denied =
            || Rejection::PermissionDenied(format!("{caller} indexes no image of namespace {namespace}"));
        agent.map(Actor::Agent).ok_or_else(denied).map_err(rejected)
    }
}

#[sandkeeper_macros::service]
impl BlobService for Api {
    type DownloadBlobStream = BoxStream<'static, Download>;

    async fn upload_blob(
        &self,
        request: Request<Streaming<v1::UploadBlobRequest>>,
    ) -> RpcResult<v1::UploadBlobResponse> {
        let caller = Caller::from_request(&request);
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut inbound = request.into_inner();
        let first = self.first_message(&mut inbound).await?.unwrap_or_default();
        let mut start =
            first.start.ok_or_else(|| rejected(invalid("start", "must be set in the first message")))?;
        start.confine(&call.scope())?;
        let new = convert::new_blob(&start).map_err(rejected)?;
        let namespace = new.namespace.clone();
        audit::note(|subject| subject.namespace(namespace.as_str()));
        let actor = if new.is_for_index {
            self.indexer(&caller, &call, &namespace).await?
        } else {
            self.builder_or_user(&caller, &call, &namespace).await?
        };
        let rest = stream::try_unfold((!first.last).then_some(inbound), next_data);
        let Uploaded { digest, size_bytes } =
            self.upload(actor, new, stream::iter([Ok(first.data)]).chain(rest).boxed()).await?;
        audit::note(|subject| subject.object(&namespace, digest));
        let read = self.read(None, tokio::time::Instant::now() + DEFAULT_DEADLINE).await?;
        let blob = Some(v1::Blob { digest: digest.to_string(), size_bytes });
        Ok(Response::new(v1::UploadBlobResponse { header: Some(self.header(&read)), blob }))
    }

    async fn download_blob(
        &self,
        request: Request<v1::DownloadBlobRequest>,
    ) -> RpcResult<Self::DownloadBlobStream> {
        let caller = Caller::from_request(&request);
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let convert::BlobName { namespace, digest } = convert::blob_name(&wire).map_err(rejected)?;
        audit::note(|subject| subject.object(&namespace, digest));
        let permit = wait_for_permit(&self.inner.transfers.downloads, &namespace).await?;
        let state = self.read(None, call.deadline).await?.state;
        if let Caller::Agent(certificate) = &caller {
            let mut own = state.agents().filter(|agent| speaks_for(certificate, &agent.spec.agent_id));
            if !own.any(|agent| state.agent_needs_blob(&agent.spec, &namespace, digest)) {
                let why = format!("{caller} has no sandbox, template or build that needs this blob");
                return Err(rejected(Rejection::PermissionDenied(why)));
            }
        }
        let (owner, blob) = state
            .readable_blob(&namespace, digest)
            .filter(|_| !state.hides_blob(&call.reach, &namespace, digest))
            .ok_or_else(|| rejected(Rejection::BlobNotFound(digest)))?;
        if wire.offset > blob.size_bytes {
            return Err(rejected(invalid(
                "offset",
                format!("must be at most the blob's size, {}", blob.size_bytes),
            )));
        }
        let parts = self.download(&state, owner, blob, wire.offset).await?;
        let first = v1::DownloadBlobResponse { size_bytes: blob.size_bytes, data: Bytes::new() };
        let rest = self
            .send_in_messages(parts, permit)
            .map_ok(|data| v1::DownloadBlobResponse { size_bytes: 0, data });
        Ok(Response::new(stream::iter([Ok(first)]).chain(rest).boxed()))
    }

    async fn keep_blobs(&self, request: Request<v1::KeepBlobsRequest>) -> RpcResult<v1::KeepBlobsResponse> {
        let caller = Caller::from_request(&request);
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let convert::KeptBlobs { namespace, names } = convert::kept_blobs(&wire).map_err(rejected)?;
        let actor = self.builder_or_user(&caller, &call, &namespace).await?;
        self.change_catalog(&actor, &namespace, CatalogAction::Blob(BlobAction::Keep(names))).await?;
        let read = self.read(None, call.deadline).await?;
        let found = |name: String| {
            let blob = read.state.intact_blob(&namespace, &name)?;
            Some((name, v1::Blob { digest: blob.digest.to_string(), size_bytes: blob.size_bytes }))
        };
        let blobs = wire.names.into_iter().filter_map(found).collect();
        Ok(Response::new(v1::KeepBlobsResponse { header: Some(self.header(&read)), blobs }))
    }
}

/// The messages of an upload, until the last one has arrived.
type Inbound = Option<Streaming<v1::UploadBlobRequest>>;

async fn next_data(inbound: Inbound) -> Result<Option<(Bytes, Inbound)>, Status> {
    let Some(mut inbound) = inbound else { return Ok(None) };
    // tonic also reports a cancelled call as the end of the stream.
    let message = inbound
        .message()
        .await?
        .ok_or_else(|| rejected(invalid("last", "must be set in the last message")))?;
    Ok(Some((message.data, (!message.last).then_some(inbound))))
}
