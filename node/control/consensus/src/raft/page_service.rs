//! The gRPC `PageService`, through which a peer continues a list that began on this node.

use std::sync::Arc;

use futures::future::BoxFuture;
use sandkeeper_proto::internal::page_service_server::PageService;
use sandkeeper_proto::v1::{ListSandboxesRequest, ListSandboxesResponse};
use tonic::{Request, Response, Status};

/// Reads list pages from the views that this node holds.
pub trait PageReader: Send + Sync + 'static {
    /// Returns the page after the request's token.
    fn read(
        &self,
        request: ListSandboxesRequest,
    ) -> BoxFuture<'static, Result<ListSandboxesResponse, Status>>;
}

pub(super) struct PageApi(pub(super) Arc<dyn PageReader>);

#[sandkeeper_macros::service]
impl PageService for PageApi {
    async fn read_page(
        &self,
        request: Request<ListSandboxesRequest>,
    ) -> Result<Response<ListSandboxesResponse>, Status> {
        self.0.read(request.into_inner()).await.map(Response::new)
    }
}
