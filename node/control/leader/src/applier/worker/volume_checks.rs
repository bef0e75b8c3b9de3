//! Checks what an agent reports against the volume store, so that a report cannot reach the data of another volume.
//!
//! A volume's own checkpoints need no check. Their names are bound to the volume, so a false digest damages only that volume.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::select_ok;
use sandkeeper_async::try_blocking;
use sandkeeper_statemachine::{State, VolumeCommand};
use sandkeeper_store::{CheckpointRef, Error, Store, StoreUrl};
use tokio::sync::{Mutex, Semaphore};
use uuid::Uuid;

use sandkeeper_control_wire::stored;

/// The most checkpoints whose digests are verified at a time.
const CONCURRENT_MANIFESTS: usize = 16;

/// The store clients with which all workers of a node check reports. Cheap to clone.
#[derive(Clone)]
pub struct VolumeStores {
    own_url: Option<String>,
    /// By URL: this node's, and each that was recorded while it ran.
    clients: Arc<Mutex<HashMap<String, Store>>>,
    readers: Arc<Semaphore>,
}

impl VolumeStores {
    /// Takes the store in this node's settings, which may differ from the recorded one.
    pub fn new(own: Option<&StoreUrl>) -> Self {
        let readers = Arc::new(Semaphore::new(CONCURRENT_MANIFESTS));
        Self { own_url: own.map(ToString::to_string), clients: Arc::default(), readers }
    }

    async fn open(&self, url: &str) -> Result<Store, Error> {
        let mut clients = self.clients.lock().await;
        if let Some(store) = clients.get(url) {
            return Ok(store.clone());
        }
        let parsed = url.parse::<StoreUrl>().map_err(|error| Error::Invalid(error.to_string()))?;
        let store = Store::open_existing(&parsed).await?;
        clients.insert(url.to_owned(), store.clone());
        Ok(store)
    }

    /// Agents cache images by owner and digest, and an agent chooses both for a salvage. It could otherwise claim the cached
    /// image of a checkpoint that has been collected.
    async fn require_digest(&self, recorded: &str, checkpoint: &CheckpointRef) -> Result<(), Error> {
        let _permit = self.readers.acquire().await.map_err(|_| Error::Shutdown)?;
        let mut reads = vec![self.read_manifest(recorded, checkpoint).boxed()];
        // During a move from a dead address, the last uploads go to the new store before its URL is recorded.
        if let Some(own) = self.own_url.as_deref()
            && own != recorded
        {
            reads.push(self.read_manifest(own, checkpoint).boxed());
        }
        select_ok(reads).await.map(drop)
    }

    async fn read_manifest(&self, url: &str, checkpoint: &CheckpointRef) -> Result<(), Error> {
        self.open(url).await?.describe(checkpoint).await.map(drop)
    }
}

/// Whether [`check`] applies. In an open cluster, any caller can read any volume through the API.
pub(super) fn is_due(state: &State, command: &VolumeCommand) -> bool {
    match command {
        VolumeCommand::FinishRepair { .. } => true,
        VolumeCommand::StartSalvage { .. } | VolumeCommand::FinishSalvage { .. } => state.is_secured(),
        _ => false,
    }
}

/// Fails if the command must not be decided.
pub(super) async fn check(
    stores: &VolumeStores,
    state: &State,
    command: &VolumeCommand,
) -> Result<(), Error> {
    let url = state.volume_store().unwrap_or_default();
    match command {
        // Any agent may offer a repair, so none may change a checkpoint's data with it.
        VolumeCommand::FinishRepair { checkpoint, repair, replacement: Some(new) } => {
            let Some(old) = state.awaiting_repair(checkpoint, *repair) else { return Ok(()) };
            stores.open(url).await?.require_replacement(&stored(old.checkpoint), &stored(new)).await
        }
        VolumeCommand::StartSalvage { copy, .. } => {
            if state.volume(&copy.volume).is_some_and(|volume| volume.name.namespace != copy.name.namespace) {
                return Err(Error::Denied(format!(
                    "cannot salvage copy {}: its volume is in another namespace",
                    copy.id
                )));
            }
            require_unused(&stores.open(url).await?, state, copy.id).await
        }
        VolumeCommand::FinishSalvage { checkpoint, .. } => {
            stores.require_digest(url, &stored(checkpoint)).await
        }
        _ => Ok(()),
    }
}

/// The agent chooses the id of its copy, which owns the salvage upload. With the id of another owner, it could report
/// that owner's checkpoint as its own, or name that owner's packs.
async fn require_unused(store: &Store, state: &State, id: Uuid) -> Result<(), Error> {
    let is_known = scan(state, move |state| {
        let text = id.to_string();
        state.volume(&id).is_some()
            || state.damaged_references().any(|found| found.damage.is_some_and(|damage| damage.repair == id))
            || state.referenced_checkpoints().any(|checkpoint| checkpoint.name.contains(&text))
    });
    let cluster = state.cluster().map_or_default(|cluster| cluster.id);
    if is_known.await? || store.has_owner(cluster, id).await? {
        return Err(Error::Denied(format!(
            "cannot salvage copy {id}: its id is in use in the volume store; if an earlier salvage of it was deleted, \
             the next one starts once that is collected"
        )));
    }
    Ok(())
}

/// Runs a search that may visit every volume.
async fn scan(state: &State, search: impl FnOnce(&State) -> bool + Send + 'static) -> Result<bool, Error> {
    let state = state.clone();
    try_blocking(move || search(&state)).await.map_err(|_| Error::Shutdown)
}

#[cfg(test)]
mod tests {
    use sandkeeper_store::Target;

    use super::*;

    #[tokio::test]
    async fn a_digest_is_verified_in_the_recorded_store_or_in_its_replacement() {
        let directory = tempfile::tempdir().unwrap();
        let [live, dead] =
            ["live", "dead"].map(|name| format!("file://{}/{name}", directory.path().display()));
        let store = Store::open(&live.parse().unwrap()).await.unwrap();
        let target = Target { cluster: Uuid::from_u128(1), owner: Uuid::from_u128(2), sequence: 1 };
        let right = store.republish(target, None, 1 << 20).await.unwrap().reference;
        let wrong = CheckpointRef { name: right.name.clone(), digest: "0".repeat(64) };
        for (recorded, own) in [(&live, &live), (&live, &dead), (&dead, &live)] {
            let stores = VolumeStores::new(Some(&own.parse().unwrap()));
            stores.require_digest(recorded, &right).await.unwrap();
            stores.require_digest(recorded, &wrong).await.unwrap_err();
        }
        let error = VolumeStores::new(None).require_digest(&dead, &right).await.unwrap_err();
        assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    }
}
