//! Keeps an old control node from silently dropping a request field that it does not know.

use anyhow::anyhow;
use sandkeeper_client::{Client, ClientError, Code, v1};

use crate::error::CliError;

/// The first cluster version in which every node knows the field `runtime_class`.
const RUNTIME_CLASSES: u64 = 4;
/// The first cluster version in which every node knows volumes, stop, start and changes of the environment.
const VOLUMES: u64 = 5;

/// Checks the cluster version before a request with a new field is sent. A node of release 0.1.0 ignores such a field:
/// it would run a sandbox without its volumes, or with less isolation than was asked for.
pub struct VersionCheck {
    client: Client,
    /// The version that was last read. It never decreases.
    version: u64,
}

impl VersionCheck {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), version: 0 }
    }

    /// Call this before sending `create`.
    pub async fn allow(&mut self, create: &v1::CreateSandboxRequest) -> Result<(), CliError> {
        if !create.volumes.is_empty() || create.home.is_some() || create.disk.is_some() {
            self.require_volumes(&format!("cannot create {}: a volume", create.name)).await?;
        }
        if create.runtime_class.is_empty() || self.reaches(RUNTIME_CLASSES).await? {
            return Ok(());
        }
        Err(CliError::Failed(anyhow!(
            "cannot create {}: a runtime class needs cluster version {RUNTIME_CLASSES}, and the cluster is at version \
             {}; upgrade every control node, or use the label runtime-class={}",
            create.name,
            self.version,
            create.runtime_class
        )))
    }

    /// Fails unless the cluster supports volumes. `feature` is the subject of the error message.
    pub async fn require_volumes(&mut self, feature: &str) -> Result<(), CliError> {
        if self.reaches(VOLUMES).await? {
            return Ok(());
        }
        Err(CliError::Failed(anyhow!(
            "{feature} needs cluster version {VOLUMES}, and the cluster is at version {}; upgrade every control node",
            self.version
        )))
    }

    async fn reaches(&mut self, version: u64) -> Result<bool, CliError> {
        if self.version < version {
            // After a linearizable read, the node's status is current.
            self.client.list_members(v1::ReadOptions::default()).await?;
            self.version = self.client.status().await?.cluster_version;
        }
        Ok(self.version >= version)
    }
}

/// Replaces the bare UNIMPLEMENTED of a node that predates `command`.
pub fn explain_unimplemented(command: &str, error: CliError) -> CliError {
    match error {
        CliError::Client(ClientError::Refused(refusal)) if refusal.code == Code::Unimplemented => {
            CliError::Failed(anyhow!(
                "the server at {} does not support `sandkeeper {command}`, which needs cluster version {VOLUMES}; \
                 upgrade every control node, and check that this is an API port (--listen-api)",
                refusal.server
            ))
        }
        other => other,
    }
}
