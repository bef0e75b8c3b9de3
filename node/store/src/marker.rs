//! The marker that distinguishes a cluster's store from any other valid store.
//!
//! An agent may reach a different store than the leader does, through a wrong override or an unshared directory. A
//! checkpoint that it wrote there would be recorded, but nobody else could fetch it.

use uuid::Uuid;

use crate::error::Error;
use crate::formats::names::marker;
use crate::store::Store;

/// Markers are empty. Content up to this size is ignored.
const MAX_BYTES: usize = 4 << 10;

impl Store {
    /// Marks this store as the one that the cluster knows as `recorded_url`, unless it is marked already.
    pub async fn mark(&self, cluster: Uuid, recorded_url: &str) -> Result<(), Error> {
        if self.is_marked(cluster, recorded_url).await? {
            return Ok(());
        }
        self.backend.put(&marker(cluster, recorded_url), []).await
    }

    /// Whether [`Self::mark`] has marked this store with the same arguments.
    pub async fn is_marked(&self, cluster: Uuid, recorded_url: &str) -> Result<bool, Error> {
        self.backend.exists(&marker(cluster, recorded_url)).await
    }

    /// Fails with [`Error::Unavailable`] unless [`Self::mark`] has marked this store with the same arguments.
    pub async fn require_marker(&self, cluster: Uuid, recorded_url: &str) -> Result<(), Error> {
        if self.check_remotely().await?.is_some() {
            return Ok(());
        }
        let name = marker(cluster, recorded_url);
        // The response to a HEAD request would not say why the store refuses it.
        match self.backend.get(&name, MAX_BYTES).await {
            Err(Error::Missing { .. }) => Err(self.backend.unavailable(format!(
                "it lacks this cluster's marker; check that the agent and the leader reach the same store, and \
                 that the leader can write {name}"
            ))),
            found => found.map(drop),
        }
    }
}
