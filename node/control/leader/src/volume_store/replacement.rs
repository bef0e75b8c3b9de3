//! Decides whether another store can replace the recorded one.

use std::collections::HashSet;
use std::time::Duration;

use sandkeeper_control_wire::blob_ref;
use sandkeeper_statemachine::BlobState;
use sandkeeper_store::{Store, StoreUrl};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::inspect::Failure;
use super::{RECHECK, StoreTasks, referenced};

/// How often a pending replacement checks for open uploads. A check can visit every volume.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most passes of one check. Each covers the checkpoints that were recorded during the previous one.
const PASSES: usize = 3;

impl StoreTasks {
    /// Waits until no agent can upload to the recorded store. Until then no copy of that store is final.
    pub(super) async fn until_uploads_are_closed(&self, recorded: &str, url: &StoreUrl) {
        let mut next_report = Instant::now();
        while self.raft.replica().state().open_uploads().next().is_some() {
            if Instant::now() >= next_report {
                warn!(
                    "cannot replace the volume store {recorded} with {url} while agents may upload to it; stop the \
                     sandboxes that have volumes, and wait until no volume is pinned"
                );
                next_report = Instant::now() + RECHECK;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Succeeds if the store has every manifest, pack and blob that the state refers to.
    pub(super) async fn check_replacement(&self, url: &StoreUrl) -> Result<(), Failure> {
        let store = Store::open(url).await?;
        // Each pass checks only what it adds to this set.
        let mut checked = HashSet::new();
        for _ in 0..PASSES {
            let state = self.raft.replica().state();
            let new: Vec<_> = referenced(&state).filter(|found| checked.insert(found.name.clone())).collect();
            let blobs: Vec<_> = state
                .blobs()
                .map(|(_, blob)| blob)
                .filter(|blob| blob.state != BlobState::Damaged && checked.insert(blob.object.to_string()))
                .collect();
            drop(state);
            if new.is_empty() && blobs.is_empty() {
                return Ok(());
            }
            for blob in blobs {
                store.require_blob(blob_ref(blob), blob.size_bytes).await?;
            }
            store.require_complete(new).await?;
        }
        Err("new checkpoints or blobs were recorded during the check".into())
    }
}
