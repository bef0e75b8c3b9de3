//! Fits a program's own defaults to the maximums of a namespace's quota.

use std::time::Duration;

use crate::client::Client;
use crate::v1;

/// The call that follows reports an outage, so this one gives up early.
const DEADLINE: Duration = Duration::from_secs(2);

/// The most that one sandbox of a namespace may have.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ceilings(v1::SandboxAmounts);

impl Ceilings {
    /// `wanted`, or the maximum lifetime if that is shorter.
    pub fn ttl(self, wanted: Duration) -> Duration {
        self.0.ttl_seconds.map_or(wanted, |most| wanted.min(Duration::from_secs(most)))
    }

    /// `wanted` bytes, or the maximum memory if that is less.
    pub fn memory(self, wanted: u64) -> u64 {
        self.0.memory_bytes.map_or(wanted, |most| wanted.min(most))
    }
}

impl From<&v1::SandboxRules> for Ceilings {
    fn from(rules: &v1::SandboxRules) -> Self {
        Self(rules.max.unwrap_or_default())
    }
}

impl Client {
    /// Reads the ceilings of a namespace. If that fails, the result limits nothing; the cluster still enforces them.
    pub async fn ceilings(&self, namespace: &str) -> Ceilings {
        self.ceilings_within(namespace, DEADLINE).await
    }

    /// Like [`Self::ceilings`], and waits this long for a cluster that does not respond.
    pub async fn ceilings_within(&self, namespace: &str, deadline: Duration) -> Ceilings {
        Ceilings::from(&self.with_deadline(deadline).sandbox_rules(namespace).await.unwrap_or_default())
    }

    /// Reads what the quota of a namespace demands of its sandboxes.
    pub async fn sandbox_rules(&self, namespace: &str) -> Result<v1::SandboxRules, crate::ClientError> {
        let mut found = self.get_quota(namespace, v1::ReadOptions::default()).await?;
        Ok(found.quotas.pop().and_then(|quota| quota.rules).unwrap_or_default())
    }
}
