//! `IssuerService`.

use std::sync::Arc;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::issuer_service_server::IssuerService;
use sandkeeper_statemachine::{AccessCommand, PeopleCommand};
use tokio::time::timeout_at;
use tonic::{Request, Response};

use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE, RESPONSE_MARGIN};
use crate::services::convert::{Fields, issuer as convert};
use crate::services::status::{RpcResult, rejected};

#[sandkeeper_macros::service]
impl IssuerService for Api {
    async fn set_issuer(&self, request: Request<v1::SetIssuerRequest>) -> RpcResult<v1::SetIssuerResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.into_inner();
        let issuer = Arc::new(convert::decode(wire.issuer).map_err(rejected)?);
        let command = if wire.replace { PeopleCommand::UpdateIssuer } else { PeopleCommand::AddIssuer };
        let read = self.change_people(&call, command(Arc::clone(&issuer))).await?;
        let header = Some(self.header(&read));
        let keys = self.inner.sign_ins.keys.of(&issuer, &read.state);
        drop(read);
        let warning = match timeout_at(call.deadline - RESPONSE_MARGIN, keys.fetch()).await {
            Ok(fetched) => fetched.err().map_or_default(|error| error.to_string()),
            Err(_) => "the identity provider did not send its keys in time".to_owned(),
        };
        Ok(Response::new(v1::SetIssuerResponse { header, issuer: Some(convert::issuer(&issuer)), warning }))
    }

    async fn list_issuers(
        &self,
        request: Request<v1::ListIssuersRequest>,
    ) -> RpcResult<v1::ListIssuersResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let read = self.read(request.get_ref().read, call.deadline).await?;
        let issuers = read.state.issuers().map(|issuer| convert::issuer(issuer)).collect();
        Ok(Response::new(v1::ListIssuersResponse { header: Some(self.header(&read)), issuers }))
    }

    async fn delete_issuer(
        &self,
        request: Request<v1::DeleteIssuerRequest>,
    ) -> RpcResult<v1::DeleteIssuerResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.get_ref();
        let mut fields = Fields::default();
        let name = fields.label("name", &wire.name);
        let id = self.parts().retention.caller_id(&mut fields, &wire.request_id);
        fields.done().map_err(rejected)?;
        let command = AccessCommand::People(PeopleCommand::DeleteIssuer(name));
        let read = self.change_access(&call, Some(id), command).await?;
        Ok(Response::new(v1::DeleteIssuerResponse { header: Some(self.header(&read)) }))
    }
}
