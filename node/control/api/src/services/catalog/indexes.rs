//! `ImageIndexService`.

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::image_index_service_server::ImageIndexService;
use sandkeeper_statemachine::{Actor, BlobDigest, CatalogAction, FoundImage, IndexAction, Rejection, State};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::wait_for_permit;
use crate::access::{Caller, speaks_for};
use crate::services::Api;
use crate::services::call::DEFAULT_DEADLINE;
use crate::services::convert::image_index::{self as convert, ImageUse, Indexed};
use crate::services::status::{RpcResult, rejected};

/// A call that may read the index of its image.
struct Granted {
    scope: ImageUse,
    state: State,
}

impl Granted {
    /// Those of these layers that the image's index has. Hints about others would reveal or disturb other images.
    fn own_layers(&self, layers: &[String]) -> Vec<BlobDigest> {
        let indexed = self.state.image_index(&self.scope.image).map_or(&[][..], |index| &index.layers);
        let layers =
            layers.iter().take(sandkeeper_statemachine::MAX_BLOBS).filter_map(|layer| layer.parse().ok());
        layers.filter(|layer| indexed.iter().any(|index| index.layer == *layer)).collect()
    }
}

impl Api {
    /// Checks that the caller has a sandbox of the scope's namespace with the scope's image.
    async fn grant(&self, caller: &Caller, scope: Option<&v1::ImageUse>) -> Result<Granted, Status> {
        let scope = convert::image_use(scope).map_err(rejected)?;
        let state = self.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state;
        if let Caller::Agent(certificate) = caller {
            let own = state
                .agents()
                .map(|agent| &agent.spec.agent_id)
                .filter(|agent| speaks_for(certificate, agent));
            let is_visible = || {
                let is_shared = |found: FoundImage<'_>| {
                    *found.namespace == scope.image.namespace && found.content.digest == scope.image.digest
                };
                scope.image.namespace == scope.namespace || state.shared_images().any(is_shared)
            };
            let is_needed = own.flat_map(|agent| state.held_by(agent)).any(|(sandbox, _)| {
                let spec = &sandbox.spec;
                let is_in_spec = spec.template.cluster_images().any(|image| *image == scope.image);
                // After an update, the state no longer knows the image of the generation that is shutting down.
                spec.name.namespace == scope.namespace
                    && (is_in_spec || (sandbox.holds_older_generation() && is_visible()))
            });
            if !is_needed {
                let why = format!("{caller} has no sandbox that needs this image");
                return Err(rejected(Rejection::PermissionDenied(why)));
            }
        }
        Ok(Granted { scope, state })
    }
}

#[sandkeeper_macros::service]
impl ImageIndexService for Api {
    type ReadIndexBlobStream = BoxStream<'static, Result<v1::ReadIndexBlobResponse, Status>>;

    async fn get_image_index(
        &self,
        request: Request<v1::GetImageIndexRequest>,
    ) -> RpcResult<v1::GetImageIndexResponse> {
        let caller = Caller::from_request(&request);
        let Granted { scope, state } = self.grant(&caller, request.get_ref().scope.as_ref()).await?;
        Ok(Response::new(convert::usable_index(&state, &scope.image)))
    }

    async fn read_index_blob(
        &self,
        request: Request<v1::ReadIndexBlobRequest>,
    ) -> RpcResult<Self::ReadIndexBlobStream> {
        let caller = Caller::from_request(&request);
        let wire = request.into_inner();
        let convert::BlobRanges { digest, ranges } = convert::blob_ranges(&wire).map_err(rejected)?;
        let Granted { scope, state } = self.grant(&caller, wire.scope.as_ref()).await?;
        let owner = &scope.image.namespace;
        let is_of_index =
            state.image_index(&scope.image).is_some_and(|index| index.blobs().any(|own| own == digest));
        let blob = state.blob(owner, digest).filter(|_| is_of_index);
        let blob = blob.ok_or_else(|| rejected(Rejection::BlobNotFound(digest)))?;
        let chunks = self.download_ranges(&state, owner, blob, &ranges).await?;
        drop(state);
        let permit = wait_for_permit(&self.inner.transfers.ranges, &scope.namespace).await?;
        let messages =
            self.send_in_messages(chunks, permit).map_ok(|data| v1::ReadIndexBlobResponse { data });
        Ok(Response::new(messages.boxed()))
    }

    async fn get_read_hints(
        &self,
        request: Request<v1::GetReadHintsRequest>,
    ) -> RpcResult<v1::GetReadHintsResponse> {
        let caller = Caller::from_request(&request);
        let wire = request.into_inner();
        let granted = self.grant(&caller, wire.scope.as_ref()).await?;
        let paths = self.inner.read_hints.get(&granted.scope.namespace, &granted.own_layers(&wire.layers));
        Ok(Response::new(v1::GetReadHintsResponse { paths }))
    }

    async fn report_reads(
        &self,
        request: Request<v1::ReportReadsRequest>,
    ) -> RpcResult<v1::ReportReadsResponse> {
        let caller = Caller::from_request(&request);
        let wire = request.into_inner();
        let granted = self.grant(&caller, wire.scope.as_ref()).await?;
        self.inner.read_hints.report(
            &granted.scope.namespace,
            &granted.own_layers(&wire.layers),
            &wire.paths,
        );
        Ok(Response::new(v1::ReportReadsResponse {}))
    }

    async fn finish_indexing(
        &self,
        request: Request<v1::FinishIndexingRequest>,
    ) -> RpcResult<v1::FinishIndexingResponse> {
        let caller = Caller::from_request(&request);
        let Indexed { agent, image, result } = convert::indexed(request.into_inner()).map_err(rejected)?;
        if matches!(&caller, Caller::Agent(certificate) if !speaks_for(certificate, &agent)) {
            let why = format!("{caller} is not valid for agent {agent}");
            return Err(rejected(Rejection::PermissionDenied(why)));
        }
        let action = CatalogAction::Index(image.digest, IndexAction::Finish(agent.clone(), result));
        self.change_catalog(&Actor::Agent(agent), &image.namespace, action).await?;
        Ok(Response::new(v1::FinishIndexingResponse {}))
    }
}
