//! `NamespaceService`.

use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1::namespace_service_server::NamespaceService;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{Rejection, TEAMS_SINCE};
use tonic::{Request, Response};

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::Page;
use super::convert::namespace as convert;
use super::scope::Confined;
use super::status::{RpcResult, rejected};

#[sandkeeper_macros::service]
impl NamespaceService for Api {
    async fn list_namespaces(
        &self,
        request: Request<v1::ListNamespacesRequest>,
    ) -> RpcResult<v1::ListNamespacesResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.into_inner();
        let read = self.read(wire.read, call.deadline).await?;
        let scope = call.scope();
        let Page { items: namespaces, next_token: next_page_token } =
            read.scan(move |state| convert::list(state, scope.namespace(), &wire.page_token)).await?;
        Ok(Response::new(v1::ListNamespacesResponse {
            header: Some(self.header(&read)),
            namespaces,
            next_page_token,
        }))
    }

    async fn get_usage(&self, request: Request<v1::GetUsageRequest>) -> RpcResult<v1::GetUsageResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let now = wall();
        let read = self.read(wire.read, call.deadline).await?;
        if read.state.cluster_version() < TEAMS_SINCE {
            let why = format!(
                "usage is recorded from cluster version {TEAMS_SINCE} on; upgrade every control node"
            );
            return Err(rejected(Rejection::FailedPrecondition(why)));
        }
        let page = read.scan(move |state| convert::usage(state, &wire, &call.reach, now)).await?;
        Ok(Response::new(v1::GetUsageResponse { header: Some(self.header(&read)), ..page }))
    }
}
