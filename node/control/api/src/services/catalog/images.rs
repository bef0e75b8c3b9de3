//! `ImageService`.

use std::sync::Arc;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::image_service_server::ImageService;
use sandkeeper_statemachine::{CatalogAction, ClusterImage, Rejection};
use tokio::time::Instant;
use tonic::{Request, Response};

use crate::access::{Caller, audit};
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE};
use crate::services::convert::Page;
use crate::services::convert::image::{self as convert, ImageQuery, NameChange};
use crate::services::convert::image_index::index_state;
use crate::services::scope::Confined;
use crate::services::status::{RpcResult, rejected};

#[sandkeeper_macros::service]
impl ImageService for Api {
    async fn put_image(&self, request: Request<v1::PutImageRequest>) -> RpcResult<v1::PutImageResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_LONG_DEADLINE)?;
        let change = NameChange::decode(&wire.request_id, wire.r#ref.as_ref(), &self.parts().retention)
            .map_err(rejected)?;
        let digest =
            wire.digest.parse().map_err(|rule: &str| rejected(Rejection::invalid("digest", rule)))?;
        let state = self.read(None, call.deadline).await?.state;
        audit::note(|subject| subject.object(&change.namespace, &change.name));
        if state.hides_image(&call.reach, &change.namespace, digest) {
            return Err(rejected(Rejection::BlobNotFound(digest)));
        }
        let content = self.image_content(&state, &change.namespace, digest).await?;
        // Another caller may replace the image at any time, so the response describes this request's.
        let mut image = convert::content(&state, &change.namespace, &content);
        image.name = change.name.to_string();
        drop(state);
        let namespace = change.namespace.clone();
        self.submit(
            change.request(call.actor, |name| CatalogAction::Tag(name, Arc::clone(&content))),
            call.deadline,
        )
        .await?;
        let read = self.read(None, call.deadline).await?;
        // The request may have ended a failure of the index.
        let index = index_state(&read.state, &ClusterImage::new(&namespace, digest));
        image.set_index_status(index.status);
        image.index_failure = index.failure;
        image.create_time = read
            .state
            .find_image(&namespace, &image.name)
            .map_or(read.state.last_time(), |found| found.time)
            .0;
        Ok(Response::new(v1::PutImageResponse { header: Some(self.header(&read)), image: Some(image) }))
    }

    async fn get_image(&self, request: Request<v1::GetImageRequest>) -> RpcResult<v1::GetImageResponse> {
        let caller = Caller::from_request(&request);
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let wanted = wire.r#ref.unwrap_or_default();
        let namespace = convert::lookup(&wanted).map_err(rejected)?;
        self.builder_or_user(&caller, &call, &namespace).await?;
        let read = self.read(wire.read, call.deadline).await?;
        let missing = || Rejection::ImageNotFound(format!("{} in namespace {namespace}", wanted.name));
        let found = read.state.find_image(&namespace, &wanted.name);
        let found =
            found.filter(|image| !read.state.hides_image(&call.reach, &namespace, image.content.digest));
        let found = found.ok_or_else(missing).map_err(rejected)?;
        let mut image = convert::image(&read.state, found);
        if found.name.is_none() {
            image.name = wanted.name;
        }
        Ok(Response::new(v1::GetImageResponse { header: Some(self.header(&read)), image: Some(image) }))
    }

    async fn list_images(
        &self,
        request: Request<v1::ListImagesRequest>,
    ) -> RpcResult<v1::ListImagesResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let query = ImageQuery::decode(&wire).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let Page { items: images, next_token: next_page_token } = query.page(&read.state);
        Ok(Response::new(v1::ListImagesResponse {
            header: Some(self.header(&read)),
            images,
            next_page_token,
        }))
    }

    async fn delete_image(
        &self,
        request: Request<v1::DeleteImageRequest>,
    ) -> RpcResult<v1::DeleteImageResponse> {
        let command = self.decode(request, |wire, actor, retention| {
            Ok(NameChange::decode(&wire.request_id, wire.r#ref.as_ref(), retention)?
                .request(actor, CatalogAction::Untag))
        })?;
        Ok(Response::new(v1::DeleteImageResponse { header: Some(self.delete(command).await?) }))
    }

    async fn share_image(
        &self,
        request: Request<v1::ShareImageRequest>,
    ) -> RpcResult<v1::ShareImageResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let change = NameChange::decode(&wire.request_id, wire.r#ref.as_ref(), &self.parts().retention)
            .map_err(rejected)?;
        let action = if wire.stop { CatalogAction::Unshare } else { CatalogAction::Share };
        self.submit(change.request(call.actor, action), call.deadline).await?;
        Ok(Response::new(v1::ShareImageResponse {
            header: Some(self.header(&self.read(None, call.deadline).await?)),
        }))
    }

    async fn prune_images(
        &self,
        request: Request<v1::PruneImagesRequest>,
    ) -> RpcResult<v1::PruneImagesResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_LONG_DEADLINE)?;
        let convert::Prune { namespace, older_than } = convert::prune(&wire).map_err(rejected)?;
        let (mut items, bytes) = self.read(None, call.deadline).await?.state.catalog_size(&namespace);
        loop {
            self.change_catalog(
                &call.actor,
                &namespace,
                CatalogAction::Collect { older_than: Some(older_than) },
            )
            .await?;
            let read = self.read(None, call.deadline).await?;
            let (items_left, bytes_left) = read.state.catalog_size(&namespace);
            // One command removes a limited number of items, so it is repeated until it removes none.
            if items_left >= items || Instant::now() >= call.deadline {
                let header = Some(self.header(&read));
                let freed_bytes = bytes.saturating_sub(bytes_left);
                return Ok(Response::new(v1::PruneImagesResponse { header, freed_bytes }));
            }
            items = items_left;
        }
    }
}
