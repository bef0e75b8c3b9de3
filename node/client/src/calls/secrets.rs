//! Keeps secrets from control nodes that would ignore them and start the sandbox without them.

use sandkeeper_proto::v1;
use tonic::Status;

use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::failure::upgrade_required;

/// The first cluster version in which every node knows `secret_envs`.
const SECRETS_SINCE: u64 = 7;

impl Client {
    /// Fails if one of `creates` has secrets, unless every control node supports them.
    pub(crate) async fn check_secrets(
        &self,
        creates: &[v1::CreateSandboxRequest],
    ) -> Result<(), ClientError> {
        if creates.iter().all(|create| create.secret_envs.is_empty()) {
            return Ok(());
        }
        self.call(Kind::SHORT, v1::GetStatusRequest {}, |channel, request| async move {
            let status = crate::stubs::cluster(channel).get_status(request).await?;
            match status.get_ref().cluster_version {
                SECRETS_SINCE.. => Ok(status),
                0 => Err(Status::unavailable("this control node has not joined a cluster yet")),
                // This node may lag behind, so the other servers are asked too.
                version => Err(upgrade_required(&format!(
                    "secrets need cluster version {SECRETS_SINCE}, and the cluster is at version {version}; upgrade \
                     every control node"
                ))),
            }
        })
        .await
        .map(drop)
    }
}
