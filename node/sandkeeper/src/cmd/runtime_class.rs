//! Keeps a runtime class from being dropped by an old control node.

use anyhow::anyhow;
use sandkeeper_client::{Client, v1};

use crate::error::CliError;

/// The first cluster version in which every node knows the field `runtime_class`.
const SINCE: u64 = 4;

/// Checks, at most once, that the cluster knows runtime classes. A node of release 0.1.0 ignores the field, and would run
/// the sandbox with less isolation than was asked for.
pub struct ClassCheck {
    client: Client,
    passed: bool,
}

impl ClassCheck {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), passed: false }
    }

    /// Call this before sending `create`.
    pub async fn allow(&mut self, create: &v1::CreateSandboxRequest) -> Result<(), CliError> {
        if self.passed || create.runtime_class.is_empty() {
            return Ok(());
        }
        // After a linearizable read, the node's status is current.
        self.client.list_members(v1::ReadOptions::default()).await?;
        let version = self.client.status().await?.cluster_version;
        if version < SINCE {
            return Err(CliError::Failed(anyhow!(
                "cannot create {}: a runtime class needs cluster version {SINCE}, and the cluster is at version {version}; \
                 upgrade every control node, or use the label runtime-class={}",
                create.name,
                create.runtime_class
            )));
        }
        self.passed = true;
        Ok(())
    }
}
