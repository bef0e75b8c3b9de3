//! Checks what an agent reports against the volume store, so that a report cannot reach the data of another volume.

use sandkeeper_async::try_blocking;
use sandkeeper_statemachine::{Checkpoint, State, VolumeCommand};
use sandkeeper_store::{Error, Store, StoreUrl};
use uuid::Uuid;

use crate::wire::stored;

/// Whether [`check`] applies. In an open cluster, any caller can read any volume through the API.
pub(super) fn is_due(state: &State, command: &VolumeCommand) -> bool {
    state.is_secured() || matches!(command, VolumeCommand::FinishRepair { .. })
}

/// Fails if the command must not be decided.
pub(super) async fn check(state: &State, command: &VolumeCommand) -> Result<(), Error> {
    match command {
        // Any agent may offer a repair, so none may change a checkpoint's data with it.
        VolumeCommand::FinishRepair { checkpoint, repair, replacement: Some(new) } => {
            let Some(old) = state.awaiting_repair(checkpoint, *repair) else { return Ok(()) };
            open(state).await?.require_replacement(&stored(old.checkpoint), &stored(new)).await
        }
        VolumeCommand::StartSalvage { copy, .. } => {
            if state.volume(&copy.volume).is_some_and(|volume| volume.name.namespace != copy.name.namespace) {
                return Err(Error::Denied(format!(
                    "cannot salvage copy {}: its volume is in another namespace",
                    copy.id
                )));
            }
            require_unused(state, copy.id).await
        }
        VolumeCommand::FinishSalvage { checkpoint, .. } => require_own_digest(state, checkpoint).await,
        VolumeCommand::Offer(offer) => match &offer.checkpoint {
            Some(checkpoint) => require_own_digest(state, checkpoint).await,
            None => Ok(()),
        },
        _ => Ok(()),
    }
}

/// The agent chooses the id of its copy, which owns the salvage upload. With the id of another owner, it could report
/// that owner's checkpoint as its own, or name that owner's packs.
async fn require_unused(state: &State, id: Uuid) -> Result<(), Error> {
    let is_known = scan(state, move |state| {
        let text = id.to_string();
        state.volume(&id).is_some()
            || state.damaged_references().any(|found| found.damage.is_some_and(|damage| damage.repair == id))
            || state.referenced_checkpoints().any(|checkpoint| checkpoint.name.contains(&text))
    });
    let cluster = state.cluster().map(|cluster| cluster.id).unwrap_or_default();
    if is_known.await? || open(state).await?.has_owner(cluster, id).await? {
        return Err(Error::Denied(format!(
            "cannot salvage copy {id}: its id is in use in the volume store; if an earlier salvage of it was deleted, \
             the next one starts once that is collected"
        )));
    }
    Ok(())
}

/// Agents cache images by digest. With the digest of another checkpoint, a volume would start from that one's data.
async fn require_own_digest(state: &State, checkpoint: &Checkpoint) -> Result<(), Error> {
    let new = stored(checkpoint);
    let is_shared = scan(state, move |state| {
        state.referenced_checkpoints().any(|other| other.digest == new.digest && other.name != new.name)
    });
    if is_shared.await? {
        open(state).await?.describe(&stored(checkpoint)).await?;
    }
    Ok(())
}

/// Runs a search that may visit every volume.
async fn scan(state: &State, search: impl FnOnce(&State) -> bool + Send + 'static) -> Result<bool, Error> {
    let state = state.clone();
    try_blocking(move || search(&state)).await.map_err(|_| Error::Shutdown)
}

async fn open(state: &State) -> Result<Store, Error> {
    let url = state.volume_store().unwrap_or_default().parse::<StoreUrl>();
    Store::open_existing(&url.map_err(|error| Error::Invalid(error.to_string()))?).await
}
