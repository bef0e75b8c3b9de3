//! `VolumeService`.

pub(super) mod activity;
pub(super) mod checkpoint;
pub(super) mod dry_run;
pub(super) mod verify;

use sandkeeper_proto::v1::volume_service_server::VolumeService;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{Actor, Outcome, Rejection, Volume};
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use verify::ResultStream;

use super::Api;
use super::call::{Call, DEFAULT_CHECKPOINT_DEADLINE, DEFAULT_DEADLINE};
use super::convert::Page;
use super::convert::volume::list::{SnapshotQuery, VolumeQuery};
use super::convert::volume::request as convert;
use super::scope::Confined;
use super::status::{self, Problem, RpcResult, fault, rejected};
use super::submit::Submission;

/// The header and the volume of a response.
type Changed = (Option<v1::ResponseHeader>, Option<v1::Volume>);

impl Api {
    async fn change_volume(&self, Submission { request, deadline }: Submission) -> Result<Changed, Status> {
        let actor = request.actor.clone();
        match self.submit(request, deadline).await? {
            Outcome::Volume(volume) => self.current_volume(&volume, &actor, deadline).await,
            Outcome::Done => {
                let text = "the request was already applied, and its volume has since been deleted";
                Err(Problem::new(Reason::VolumeNotFound, text).status())
            }
            _ => Err(fault("unexpected outcome for a volume command")),
        }
    }

    /// The volume in this replica, once the replica has applied the command that returned `changed`.
    async fn current_volume(
        &self,
        changed: &Volume,
        actor: &Actor,
        deadline: Instant,
    ) -> Result<Changed, Status> {
        let reached = self.parts().raft.replica().wait_revision(changed.revision, deadline);
        let reached = self.unless_stopped(reached).await?;
        let view = reached.map_err(|error| status::wait(error, changed.revision).status())?;
        let reach = actor.principal().map_or_default(|principal| view.state.reach_of(principal));
        let volume =
            self.describe_volume(view.state.volume(&changed.id).unwrap_or(changed), &view.state, &reach);
        Ok((Some(self.header_written(view.revision())), Some(volume)))
    }
}

#[sandkeeper_macros::service]
impl VolumeService for Api {
    type VerifyVolumesStream = ResultStream;
    type AdoptVolumesStream = ResultStream;

    async fn create_volume(
        &self,
        request: Request<v1::CreateVolumeRequest>,
    ) -> RpcResult<v1::CreateVolumeResponse> {
        let (header, volume) = self.change_volume(self.decode(request, convert::create)?).await?;
        Ok(Response::new(v1::CreateVolumeResponse { header, volume }))
    }

    async fn get_volume(&self, request: Request<v1::GetVolumeRequest>) -> RpcResult<v1::GetVolumeResponse> {
        let Confined { call, wire: request } = Call::confined(request, DEFAULT_DEADLINE)?;
        let name = convert::only_volume_ref(request.r#ref.as_ref()).map_err(rejected)?;
        let read = self.read(request.read, call.deadline).await?;
        let volume =
            read.state.volume_named(&name).filter(|volume| call.reach.includes(volume.owner.as_ref()));
        let volume = volume.ok_or_else(|| rejected(Rejection::VolumeNotFound(name)))?;
        let volume = Some(self.describe_volume(volume, &read.state, &call.reach));
        Ok(Response::new(v1::GetVolumeResponse { header: Some(self.header(&read)), volume }))
    }

    async fn list_volumes(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> RpcResult<v1::ListVolumesResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let query = VolumeQuery::decode(&wire).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let Page { items: volumes, next_token: next_page_token } = query
            .page(&read.state, &call.reach)
            .map(|volume| self.describe_volume(volume, &read.state, &call.reach));
        Ok(Response::new(v1::ListVolumesResponse {
            header: Some(self.header(&read)),
            volumes,
            next_page_token,
        }))
    }

    async fn delete_volume(
        &self,
        request: Request<v1::DeleteVolumeRequest>,
    ) -> RpcResult<v1::DeleteVolumeResponse> {
        let header = Some(self.delete(self.decode(request, convert::delete)?).await?);
        Ok(Response::new(v1::DeleteVolumeResponse { header }))
    }

    async fn resize_volume(
        &self,
        request: Request<v1::ResizeVolumeRequest>,
    ) -> RpcResult<v1::ResizeVolumeResponse> {
        let (header, volume) = self.change_volume(self.decode(request, convert::resize)?).await?;
        Ok(Response::new(v1::ResizeVolumeResponse { header, volume }))
    }

    async fn checkpoint_volume(
        &self,
        request: Request<v1::CheckpointVolumeRequest>,
    ) -> RpcResult<v1::CheckpointVolumeResponse> {
        let Confined { call, wire: request } = Call::confined(request, DEFAULT_CHECKPOINT_DEADLINE)?;
        let name = convert::only_volume_ref(request.r#ref.as_ref()).map_err(rejected)?;
        let requested = self.request_checkpoint(name, &call).await?;
        if !request.no_wait {
            self.until_recorded(&requested, call.deadline).await?;
        }
        let (header, volume) = self.current_volume(&requested, &call.actor, call.deadline).await?;
        Ok(Response::new(v1::CheckpointVolumeResponse { header, volume }))
    }

    async fn unpin_volume(
        &self,
        request: Request<v1::UnpinVolumeRequest>,
    ) -> RpcResult<v1::UnpinVolumeResponse> {
        let (header, volume) = self.change_volume(self.decode(request, convert::unpin)?).await?;
        Ok(Response::new(v1::UnpinVolumeResponse { header, volume }))
    }

    async fn create_volume_snapshot(
        &self,
        request: Request<v1::CreateVolumeSnapshotRequest>,
    ) -> RpcResult<v1::CreateVolumeSnapshotResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_CHECKPOINT_DEADLINE)?;
        let command = convert::create_snapshot(&wire, call.actor.clone()).map_err(rejected)?;
        let outcome = self.submit_copy(command, wire.from_last_checkpoint, &call).await?;
        let Outcome::VolumeSnapshot { snapshot, existed } = outcome else {
            return Err(fault("unexpected outcome for a volume snapshot"));
        };
        let header = Some(self.header_written(snapshot.revision));
        let snapshot = Some(self.describe_snapshot(&snapshot));
        Ok(Response::new(v1::CreateVolumeSnapshotResponse { header, snapshot, existed }))
    }

    async fn list_volume_snapshots(
        &self,
        request: Request<v1::ListVolumeSnapshotsRequest>,
    ) -> RpcResult<v1::ListVolumeSnapshotsResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let query = SnapshotQuery::decode(&wire).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let Page { items: snapshots, next_token: next_page_token } =
            query.page(&read.state, &call.reach).map(|snapshot| self.describe_snapshot(snapshot));
        let header = Some(self.header(&read));
        Ok(Response::new(v1::ListVolumeSnapshotsResponse { header, snapshots, next_page_token }))
    }

    async fn delete_volume_snapshot(
        &self,
        request: Request<v1::DeleteVolumeSnapshotRequest>,
    ) -> RpcResult<v1::DeleteVolumeSnapshotResponse> {
        let header = Some(self.delete(self.decode(request, convert::delete_snapshot)?).await?);
        Ok(Response::new(v1::DeleteVolumeSnapshotResponse { header }))
    }

    async fn revert_volume(
        &self,
        request: Request<v1::RevertVolumeRequest>,
    ) -> RpcResult<v1::RevertVolumeResponse> {
        let (header, volume) = self.change_volume(self.decode(request, convert::revert)?).await?;
        Ok(Response::new(v1::RevertVolumeResponse { header, volume }))
    }

    async fn verify_volumes(&self, request: Request<v1::VerifyVolumesRequest>) -> RpcResult<ResultStream> {
        let Confined { call, wire: request } = Call::confined(request, DEFAULT_DEADLINE)?;
        self.stream_verification(request, call).await.map(Response::new)
    }

    async fn adopt_volumes(&self, request: Request<v1::AdoptVolumesRequest>) -> RpcResult<ResultStream> {
        self.stream_adoption(Call::from_request(&request, DEFAULT_DEADLINE)?).await.map(Response::new)
    }
}
