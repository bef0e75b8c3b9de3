//! `VolumeService`.

use sandkeeper_proto::v1;

use super::change;
use crate::client::{Client, Kind, UploadPolicy};
use crate::error::ClientError;
use crate::streams::volume_results::VolumeResultStream;
use crate::transport::connections::Served;

impl Client {
    /// Creates a named volume, empty or from a snapshot.
    pub async fn create_volume(
        &self,
        request: v1::CreateVolumeRequest,
    ) -> Result<v1::CreateVolumeResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Returns one volume.
    pub async fn get_volume(
        &self,
        target: v1::VolumeRef,
        read: v1::ReadOptions,
    ) -> Result<v1::GetVolumeResponse, ClientError> {
        let request = v1::GetVolumeRequest { r#ref: Some(target), read: Some(read) };
        self.unary(Kind::SHORT, &request).await
    }

    /// Returns one page of volumes.
    pub async fn list_volumes_page(
        &self,
        request: v1::ListVolumesRequest,
    ) -> Result<v1::ListVolumesResponse, ClientError> {
        self.unary(Kind::SHORT, &request).await
    }

    /// Lists volumes, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_volumes(
        &self,
        request: v1::ListVolumesRequest,
    ) -> Result<v1::ListVolumesResponse, ClientError> {
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.volumes, &mut page.next_page_token),
        )
        .await
    }

    /// Deletes a named volume that no sandbox holds.
    pub async fn delete_volume(
        &self,
        request: v1::DeleteVolumeRequest,
    ) -> Result<v1::DeleteVolumeResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Grows a detached volume.
    pub async fn resize_volume(
        &self,
        request: v1::ResizeVolumeRequest,
    ) -> Result<v1::ResizeVolumeResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Checkpoints a volume. Unless `no_wait` is set, the call waits until the checkpoint is recorded; see
    /// [`Client::with_upload_deadline`].
    pub async fn checkpoint_volume(
        &self,
        request: v1::CheckpointVolumeRequest,
    ) -> Result<v1::CheckpointVolumeResponse, ClientError> {
        let UploadPolicy { client, kind } = self.for_upload(!request.no_wait);
        client.unary(kind, &request).await
    }

    /// Gives up the data of a detached volume that exists only on its agent.
    pub async fn unpin_volume(
        &self,
        request: v1::UnpinVolumeRequest,
    ) -> Result<v1::UnpinVolumeResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Creates a snapshot, or returns it if it exists. Unless `from_last_checkpoint` is set, the call waits for a new
    /// checkpoint; see [`Client::with_upload_deadline`].
    pub async fn create_volume_snapshot(
        &self,
        request: v1::CreateVolumeSnapshotRequest,
    ) -> Result<v1::CreateVolumeSnapshotResponse, ClientError> {
        let UploadPolicy { client, kind } = self.for_upload(!request.from_last_checkpoint);
        client.unary(kind, &request).await
    }

    /// Returns one page of volume snapshots.
    pub async fn list_volume_snapshots_page(
        &self,
        request: v1::ListVolumeSnapshotsRequest,
    ) -> Result<v1::ListVolumeSnapshotsResponse, ClientError> {
        self.unary(Kind::SHORT, &request).await
    }

    /// Lists volume snapshots, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_volume_snapshots(
        &self,
        request: v1::ListVolumeSnapshotsRequest,
    ) -> Result<v1::ListVolumeSnapshotsResponse, ClientError> {
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.snapshots, &mut page.next_page_token),
        )
        .await
    }

    /// Deletes a snapshot from which no existing volume was created.
    pub async fn delete_volume_snapshot(
        &self,
        request: v1::DeleteVolumeSnapshotRequest,
    ) -> Result<v1::DeleteVolumeSnapshotResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Replaces the files of an unpinned volume with those of one of its snapshots.
    pub async fn revert_volume(
        &self,
        request: v1::RevertVolumeRequest,
    ) -> Result<v1::RevertVolumeResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Checks checkpoints and blobs in the store. The deadline applies to opening the stream.
    pub async fn verify_volumes(
        &self,
        request: v1::VerifyVolumesRequest,
    ) -> Result<VolumeResultStream, ClientError> {
        let Served { server, response: stream } = self
            .call_at(Kind::SLOW_STREAM, request, |channel, request| async move {
                crate::transport::stubs::volume(channel).verify_volumes(request).await
            })
            .await?;
        Ok(VolumeResultStream::new(self.server(server).address.clone(), stream))
    }

    /// Copies the checkpoints and blobs that a restored cluster still reads from another cluster's objects. The deadline applies
    /// to opening the stream.
    pub async fn adopt_volumes(&self) -> Result<VolumeResultStream, ClientError> {
        let Served { server, response: stream } = self
            .call_at(Kind::SLOW_STREAM, v1::AdoptVolumesRequest {}, |channel, request| async move {
                crate::transport::stubs::volume(channel).adopt_volumes(request).await
            })
            .await?;
        Ok(VolumeResultStream::new(self.server(server).address.clone(), stream))
    }
}
