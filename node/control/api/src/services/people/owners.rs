//! `OwnerService`.

use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::owner_service_server::OwnerService;
use sandkeeper_proto::v1::transfer_ownership_request::Resource as WireResource;
use sandkeeper_statemachine::{
    AccessCommand, Command, Draft, Owner, PeopleCommand, Rejection, Resource, SnapshotName, State,
};
use tonic::{Request, Response, Status};

use crate::access::audit;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::sandbox::target::only_sandbox_ref;
use crate::services::convert::volume::request::only_volume_ref;
use crate::services::convert::{Fields, Page, access, invalid, owner as convert};
use crate::services::status::{RpcResult, rejected};
use crate::services::volume::dry_run::DryRun;
use crate::services::{Api, Read};

/// Stands for no owner in a transfer.
const NOBODY: &str = "nobody";

impl Read {
    async fn find_owner(&self, wanted: String) -> Result<Owner, Status> {
        self.scan(move |state| Ok(convert::find(state, &wanted, state.now(wall())))).await?
    }
}

#[sandkeeper_macros::service]
impl OwnerService for Api {
    async fn list_owners(
        &self,
        request: Request<v1::ListOwnersRequest>,
    ) -> RpcResult<v1::ListOwnersResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.into_inner();
        let read = self.read(wire.read, call.deadline).await?;
        let Page { items: owners, next_token: next_page_token } =
            read.scan(move |state| Ok(convert::page(state, &wire.page_token, state.now(wall())))).await?;
        Ok(Response::new(v1::ListOwnersResponse {
            header: Some(self.header(&read)),
            owners,
            next_page_token,
        }))
    }

    async fn transfer_ownership(
        &self,
        request: Request<v1::TransferOwnershipRequest>,
    ) -> RpcResult<v1::TransferOwnershipResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.into_inner();
        let read = self.read(None, call.deadline).await?;
        let resource = resource(wire.resource, &call, &read.state).map_err(rejected)?;
        let owner = if wire.owner == NOBODY { None } else { Some(read.find_owner(wire.owner).await?) };
        drop(read);
        let wire_owner = owner.as_ref().map(access::owner);
        let read = self.change_people(&call, PeopleCommand::Transfer { resource, owner }).await?;
        Ok(Response::new(v1::TransferOwnershipResponse {
            header: Some(self.header(&read)),
            owner: wire_owner,
        }))
    }

    async fn offboard_owner(
        &self,
        request: Request<v1::OffboardOwnerRequest>,
    ) -> RpcResult<v1::OffboardOwnerResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.into_inner();
        let keep =
            wire.keep_tokens.iter().map(|name| access::token_name(name)).collect::<Result<Vec<_>, _>>();
        let keep = keep.map_err(rejected)?;
        let mut read = self.read(None, call.deadline).await?;
        let owner = read.find_owner(wire.owner).await?;
        let command = PeopleCommand::Offboard { owner: owner.clone(), keep: keep.clone() };
        let trial = sandkeeper_statemachine::Request {
            actor: call.actor.clone(),
            id: None,
            command: Command::Access(Box::new(AccessCommand::People(command.clone()))),
        };
        let listed = owner.clone();
        let mut response = read
            .scan(move |state| {
                let now = state.now(wall());
                Draft::new(state.clone(), now).decide(&trial, &mut DryRun)?;
                Ok(convert::revoked(state, &listed, &keep, now))
            })
            .await?;
        if wire.dry_run {
            audit::note(|subject| {
                subject.detail("owner", &owner);
                subject.detail("dry_run", true);
            });
        } else {
            // The owner may have created sandboxes until the revocation.
            read = self.change_people(&call, command).await?;
        }
        response.header = Some(self.header(&read));
        let complete = read.scan(move |state| {
            convert::add_resources(state, &owner, &mut response);
            Ok(response)
        });
        complete.await.map(Response::new)
    }

    async fn unblock_owner(
        &self,
        request: Request<v1::UnblockOwnerRequest>,
    ) -> RpcResult<v1::UnblockOwnerResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let subject = self.read(None, call.deadline).await?.find_owner(request.into_inner().owner).await?;
        let owner = Some(access::owner(&subject));
        let read = self.change_people(&call, PeopleCommand::Unblock(subject)).await?;
        Ok(Response::new(v1::UnblockOwnerResponse { header: Some(self.header(&read)), owner }))
    }

    async fn set_namespace_privacy(
        &self,
        request: Request<v1::SetNamespacePrivacyRequest>,
    ) -> RpcResult<v1::SetNamespacePrivacyResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.get_ref();
        let mut fields = Fields::default();
        let namespace = fields.label("namespace", &wire.namespace);
        fields.done().map_err(rejected)?;
        let read = self
            .change_people(&call, PeopleCommand::SetPrivate { namespace, is_private: wire.private })
            .await?;
        Ok(Response::new(v1::SetNamespacePrivacyResponse { header: Some(self.header(&read)) }))
    }
}

fn resource(wire: Option<WireResource>, call: &Call, state: &State) -> Result<Resource, Rejection> {
    match wire.ok_or_else(|| invalid("resource", "must name a sandbox, a volume or a snapshot"))? {
        WireResource::Sandbox(wanted) => {
            Ok(Resource::Sandbox(call.scope().find(state, &only_sandbox_ref(Some(&wanted))?)?.id.clone()))
        }
        WireResource::Volume(wanted) => only_volume_ref(Some(&wanted)).map(Resource::Volume),
        WireResource::Snapshot(wanted) => {
            let mut fields = Fields::default();
            let namespace = fields.label_or_default("snapshot.namespace", &wanted.namespace);
            let name = fields.label("snapshot.name", &wanted.name);
            fields.done().map(|()| Resource::Snapshot(SnapshotName { namespace, name }))
        }
    }
}
