//! `ClusterService`. Its mutations have no request ID, so they are retried only if they were certainly not received.

use sandkeeper_proto::v1;

use super::access::IDEMPOTENT;
use crate::client::{Client, Kind, Selection};
use crate::error::ClientError;
use crate::streams::backup::BackupStream;
use crate::transport::connections::Served;
use crate::versions::{BACKUP_SCHEDULE, PROTECTION};

impl Client {
    /// Returns a node's view of itself and the cluster. Works without a leader.
    pub async fn status(&self) -> Result<v1::GetStatusResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::GetStatusRequest {}).await
    }

    /// Lists the control nodes.
    pub async fn list_members(&self, read: v1::ReadOptions) -> Result<v1::ListMembersResponse, ClientError> {
        let request = v1::ListMembersRequest { read: Some(read) };
        self.unary(Kind::SHORT, &request).await
    }

    /// Adds the node at this peer address as a learner, and promotes it to a voter once it has caught up.
    pub async fn add_member(
        &self,
        peer_address: impl Into<String>,
    ) -> Result<v1::AddMemberResponse, ClientError> {
        self.find_server().await?;
        let request = v1::AddMemberRequest { peer_address: peer_address.into() };
        self.unary(Kind::ONCE, &request).await
    }

    /// Removes a node, given its name or node ID.
    pub async fn remove_member(
        &self,
        member: impl Into<String>,
    ) -> Result<v1::RemoveMemberResponse, ClientError> {
        self.find_server().await?;
        let request = v1::RemoveMemberRequest { member: member.into() };
        self.unary(Kind::ONCE, &request).await
    }

    /// Transfers leadership to a node, given its name or node ID. An empty value selects the most up-to-date voter.
    pub async fn transfer_leadership(
        &self,
        to: impl Into<String>,
    ) -> Result<v1::TransferLeadershipResponse, ClientError> {
        self.find_server().await?;
        let request = v1::TransferLeadershipRequest { to: to.into() };
        self.unary(Kind::ONCE, &request).await
    }

    /// Makes the responding node take a snapshot.
    pub async fn trigger_snapshot(&self) -> Result<v1::TriggerSnapshotResponse, ClientError> {
        self.find_server().await?;
        self.unary(Kind::ONCE, &v1::TriggerSnapshotRequest {}).await
    }

    /// Streams a backup that contains every write acknowledged before this call. The deadline applies to opening the
    /// stream, which includes taking a snapshot.
    pub async fn backup(&self) -> Result<BackupStream, ClientError> {
        let Served { server, response: (first, stream) } = self
            .call_at(Kind::SLOW_STREAM, v1::BackupRequest {}, |channel, request| async move {
                let mut stream =
                    crate::transport::stubs::cluster(channel).backup(request).await?.into_inner();
                Ok(tonic::Response::new((stream.message().await?, stream)))
            })
            .await?;
        let header = first.and_then(|first| first.header).unwrap_or_default();
        Ok(BackupStream::new(self.server(server).address.clone(), header, stream))
    }

    /// Sets the cluster's schedule of backups, or turns it off.
    pub async fn set_backup_schedule(
        &self,
        schedule: Option<v1::BackupSchedule>,
    ) -> Result<v1::SetBackupScheduleResponse, ClientError> {
        self.require_version(BACKUP_SCHEDULE, "a schedule of backups").await?;
        self.unary(Kind::SHORT, &v1::SetBackupScheduleRequest { schedule }).await
    }

    /// Returns whether the cluster is hardened, and which keys are saved. A node older than release 0.5.0 knows neither.
    pub async fn get_protection(&self) -> Result<v1::GetProtectionResponse, ClientError> {
        match self.unary(Kind::SHORT, &v1::GetProtectionRequest {}).await {
            Err(error) if error.code() == Some(tonic::Code::Unimplemented) => {
                Ok(v1::GetProtectionResponse::default())
            }
            response => response,
        }
    }

    /// Hardens the machines that join, or records that the keys are saved.
    pub async fn set_protection(
        &self,
        request: v1::SetProtectionRequest,
    ) -> Result<v1::SetProtectionResponse, ClientError> {
        self.require_version(PROTECTION, "a record of hardening and saved keys").await?;
        self.unary(IDEMPOTENT, &request).await
    }

    /// Writes keys to the TLS directory of the node that responds. Choose that node with [`Self::on_server`].
    pub async fn install_keys(
        &self,
        request: &v1::InstallKeysRequest,
    ) -> Result<v1::InstallKeysResponse, ClientError> {
        self.require_version(PROTECTION, "a rotation with one command").await?;
        self.unary(IDEMPOTENT, request).await
    }

    /// Confirms a restore. Running sandboxes that are not in the restored state are then terminated, and those in it
    /// are started and recovered as usual.
    pub async fn confirm_restore(&self) -> Result<v1::ConfirmRestoreResponse, ClientError> {
        self.confirm_restore_with(v1::RestoreMode::Unspecified).await
    }

    /// Confirms a restore, after the changes that [`Self::review_restore`] lists for this mode.
    pub async fn confirm_restore_with(
        &self,
        mode: v1::RestoreMode,
    ) -> Result<v1::ConfirmRestoreResponse, ClientError> {
        // An older node would ignore the mode, but it rejects the review.
        if mode == v1::RestoreMode::CloseUnverified {
            self.review_restore(mode).await?;
        }
        self.unary(Kind::LONG, &v1::ConfirmRestoreRequest { mode: mode.into() }).await
    }

    /// Lists where an unconfirmed restore differs from what the agents enforce, and the access that its backup gives.
    pub async fn review_restore(
        &self,
        mode: v1::RestoreMode,
    ) -> Result<v1::ReviewRestoreResponse, ClientError> {
        self.unary(Kind::LONG, &v1::ReviewRestoreRequest { mode: mode.into() }).await
    }

    /// Compares the digests of all members at one revision.
    pub async fn verify(&self) -> Result<v1::VerifyResponse, ClientError> {
        self.unary(Kind::LONG, &v1::VerifyRequest {}).await
    }

    /// Finds a responsive server before a call that cannot be retried, because the preferred server may be frozen.
    pub(crate) async fn find_server(&self) -> Result<(), ClientError> {
        // With round robin, the result would say nothing about the server of the next call.
        if self.server_count() == 1 || self.selection == Selection::RoundRobin {
            return Ok(());
        }
        match self.status().await {
            // A refusal shows that the server responds.
            Ok(_) | Err(ClientError::Refused(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
