//! `BlobService`, `ImageService`, `ImageIndexService` and `BuildService`.
//!
//! Any node streams blobs between its callers and the volume store. Only their records go through Raft.

mod blobs;
mod builds;
pub(super) mod commit;
mod download;
mod images;
mod indexers;
mod indexes;
mod manifest;
mod read_hints;
mod upload;

use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_control_wire::catalog_request;
use sandkeeper_proto::Reason;
use sandkeeper_statemachine::{Actor, CatalogAction, Label, Rejection, State};
use sandkeeper_store::Store;
use sandkeeper_transport::shares::{Claim, Permit, Pool};
use tokio::time::{Instant, sleep};
use tonic::Status;

pub(super) use self::download::MESSAGE_BYTES;
pub(super) use self::read_hints::ReadHints;
use super::Api;
use super::call::DEFAULT_DEADLINE;
use super::status::{Problem, rejected};

/// The transfers of one node in each direction, of which one namespace gets 56. Each holds up to 10 MiB.
const MAX_TRANSFERS: usize = 128;
/// How long a transfer waits for its turn, or for a new cluster's marker in the store.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_RETRY: Duration = Duration::from_millis(50);
/// How long the other side of a transfer may stall.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// The pools and the volume store that all transfers of a node share.
pub(super) struct Transfers {
    downloads: Pool,
    /// Reads of indexes and packs. Running programs wait for them, so whole downloads must not block them.
    ranges: Pool,
    /// Uploads, and reads of manifests and logs. A fleet that fetches an image must not block them.
    others: Pool,
    store: Mutex<Option<MarkedStore>>,
}

/// A client that has found the cluster's marker at the recorded URL.
struct MarkedStore {
    url: String,
    store: Store,
}

impl Default for Transfers {
    fn default() -> Self {
        let pool =
            |what: &str| Pool::new(MAX_TRANSFERS, format!("blob {what} of this node"), "add control nodes");
        Self {
            downloads: pool("downloads"),
            ranges: pool("reads"),
            others: pool("uploads"),
            store: Mutex::default(),
        }
    }
}

impl Api {
    async fn change_catalog(
        &self,
        actor: &Actor,
        namespace: &Label,
        action: CatalogAction,
    ) -> Result<(), Status> {
        let request = catalog_request(actor.clone(), namespace.clone(), action);
        self.submit(request, Instant::now() + DEFAULT_DEADLINE).await.map(drop)
    }

    async fn begin_transfer(&self, namespace: &Label) -> Result<Permit, Status> {
        wait_for_permit(&self.inner.transfers.others, namespace).await
    }

    /// The recorded store. Without the marker, this node may see another directory than the leader does.
    pub(super) async fn blob_store(&self, state: &State) -> Result<Store, Status> {
        let (url, cluster) =
            state.volume_store().zip(state.cluster()).ok_or_else(|| rejected(Rejection::NoVolumeStore))?;
        if let Some(marked) = self.inner.transfers.store.lock().as_ref().filter(|marked| marked.url == url) {
            return Ok(marked.store.clone());
        }
        let parsed = url.parse().map_err(store_unavailable)?;
        let store = Store::open_existing(&parsed).await.map_err(store_unavailable)?;
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = store.require_marker(cluster.id, url).await {
            if Instant::now() > deadline {
                return Err(store_unavailable(error));
            }
            sleep(START_RETRY).await;
        }
        *self.inner.transfers.store.lock() = Some(MarkedStore { url: url.to_owned(), store: store.clone() });
        Ok(store)
    }
}

pub(super) fn store_unavailable(error: impl std::fmt::Display) -> Status {
    Problem::new(Reason::StoreUnavailable, format!("{error}")).status()
}

async fn wait_for_permit(pool: &Pool, namespace: &Label) -> Result<Permit, Status> {
    wait_for_permits(pool, namespace.as_str(), 1).await
}

/// Waits for `count` units of the share with this name.
pub(super) async fn wait_for_permits(pool: &Pool, share: &str, count: usize) -> Result<Permit, Status> {
    let claim = Claim::namespace(share);
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match pool.take_many(&claim, count) {
            Ok(permit) => return Ok(permit),
            Err(_) if Instant::now() < deadline => sleep(START_RETRY).await,
            Err(full) => {
                let problem = Problem::new(Reason::TooManyTransfers, full.to_string());
                return Err(problem.retry_after(Duration::from_secs(1)).status());
            }
        }
    }
}
