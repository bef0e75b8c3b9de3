//! The leader's work on blobs: removing unused records, and copying a restored cluster's blobs under its own id.

use sandkeeper_async::{Backoff, try_blocking};
use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_control_wire::catalog_request;
use sandkeeper_statemachine::{Actor, BlobDigest, CatalogAction, Label, State, Term};
use sandkeeper_store::Progress;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::{Failure, Inspector, READ_DEADLINE, RECHECK, RETRY, StoreTasks};

/// The most collections in each namespace before a pause. Each removes up to a thousand items.
const ROUNDS: usize = 16;

/// The blobs that another cluster stores, with their namespaces.
pub fn inherited_blobs(state: &State) -> impl Iterator<Item = (Label, BlobDigest)> {
    let own = state.cluster().map(|cluster| cluster.id);
    let foreign = state.blobs().filter(move |(_, blob)| Some(blob.cluster) != own);
    foreign.map(|(namespace, blob)| (namespace.clone(), blob.digest))
}

impl StoreTasks {
    /// Runs until it is dropped. The store's collector then deletes the objects of the removed blobs.
    pub(super) async fn collect_catalogs(&self, term: Term) {
        loop {
            sleep(self.config.volume_gc_interval.min(RECHECK)).await;
            if let Err(error) = self.remove_unused(term).await {
                warn!(%error, "cannot remove unused images and blobs; the next run tries again");
            }
        }
    }

    async fn remove_unused(&self, term: Term) -> Result<(), Failure> {
        for _ in 0..ROUNDS {
            let state = self.raft.replica().state();
            if state.catalog_namespaces().next().is_none() || state.unconfirmed_restore().is_some() {
                break;
            }
            let now = self.clocks.of(term, state.last_time()).now();
            let found: Vec<_> =
                try_blocking(move || state.namespaces_with_garbage(now).cloned().collect()).await?;
            if found.is_empty() {
                break;
            }
            for namespace in found {
                self.change_catalog(term, namespace, CatalogAction::Collect { older_than: None }).await?;
            }
        }
        Ok(())
    }

    /// Waits until a restore is confirmed, and returns once every blob that can be read is under this cluster's id.
    pub(super) async fn adopt_blobs(&self) {
        let replica = self.raft.replica();
        let mut backoff = Backoff::new(RETRY, RECHECK);
        while replica.look(|view| view.state.cluster().is_some_and(|cluster| cluster.restored.is_some())) {
            let confirmed =
                replica.wait_for(Instant::now() + RECHECK, |view| view.state.unconfirmed_restore().is_none());
            let state = match confirmed.await {
                Ok(view) => view.state.clone(),
                Err(WaitError::Timeout { .. }) => continue,
                Err(WaitError::Stopped) => return,
            };
            let Err(error) = self.copy_blobs(state).await else { return };
            error!(%error, "cannot copy the blobs of the old cluster; retrying");
            sleep(backoff.advance()).await;
        }
    }

    async fn copy_blobs(&self, state: State) -> Result<(), Failure> {
        let foreign: Vec<_> = inherited_blobs(&state).collect();
        drop(state);
        if foreign.is_empty() {
            return Ok(());
        }
        let progress = Progress::default();
        let inspector =
            Inspector::open(&self.raft, &self.commands, Some(Actor::Leader), |_| false, &progress).await?;
        info!(count = foreign.len(), "copying the blobs of the old cluster");
        for (namespace, digest) in foreign {
            inspector.adopt_blob(&namespace, digest).await?;
        }
        info!("copied the blobs of the old cluster");
        Ok(())
    }

    async fn change_catalog(
        &self,
        term: Term,
        namespace: Label,
        action: CatalogAction,
    ) -> Result<(), Failure> {
        let request = catalog_request(Actor::Leader, namespace, action);
        let decided = self.commands.submit_in_term(term, request, Instant::now() + READ_DEADLINE).await;
        decided.map(drop).map_err(|error| error.to_string().into())
    }
}
