//! After a restore, finds the checkpoints that are newer than the backup, and makes salvage snapshots of them.

use std::time::Duration;

use sandkeeper_async::Backoff;
use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_statemachine::{
    Actor, Capabilities, Checkpoint, Command, REPAIRS_SINCE, Rejection, Request, State, Term, Timestamp,
    VolumeCommand, VolumeKind, VolumeName, VolumeSnapshot,
};
use sandkeeper_store::{Found, Store, Target, is_stored_by};
use sandkeeper_vocabulary::nanos::HOUR;
use tokio::time::{Instant, sleep};
use tracing::{error, info};
use uuid::Uuid;

use super::{Failure, READ_DEADLINE, RECHECK, StoreTasks};
use crate::commands::SubmitError;

/// The name of the marker that says that the search after the confirmation is complete. Without it, each new leader
/// would bring back the snapshots that an operator has deleted.
const SEARCHED: &str = "searched after the restore";
/// A checkpoint with a higher sequence than the backup's head is newer, unless the old cluster has adopted it. Its date
/// tells the two apart if clocks differ by less than this.
const MAX_SKEW_NANOS: i64 = HOUR;
const FIRST_RETRY: Duration = Duration::from_millis(500);

/// How far a restore has come. The store is searched once in each stage.
#[derive(PartialEq, Eq)]
struct Stage {
    /// The restored cluster's id.
    cluster: Uuid,
    is_confirmed: bool,
}

/// `None` unless the cluster was restored, and has a store to search.
fn stage(state: &State) -> Option<Stage> {
    let cluster = state.cluster().filter(|cluster| cluster.version >= REPAIRS_SINCE)?;
    state.volume_store()?;
    Some(Stage { cluster: cluster.id, is_confirmed: cluster.restored?.confirmed })
}

/// Whether a restore is confirmed, and the leader may still salvage checkpoints of the old cluster.
pub async fn is_search_due(state: &State) -> Result<bool, Failure> {
    let Some(Stage { cluster, is_confirmed: true }) = stage(state) else { return Ok(false) };
    let Some(url) = state.volume_store() else { return Ok(false) };
    let store = Store::open_existing(&url.parse()?).await?;
    Ok(!store.is_marked(cluster, SEARCHED).await?)
}

impl StoreTasks {
    /// Searches at once, so that the operator sees the result before any sandbox starts. Searches again after the
    /// confirmation, because the old cluster's agents may have finished uploads since.
    pub(super) async fn search_after_restore(&self, term: Term) {
        let replica = self.raft.replica();
        let mut searched = None;
        let mut backoff = Backoff::new(FIRST_RETRY, RECHECK);
        loop {
            let state =
                match replica.wait_for(Instant::now() + RECHECK, |view| stage(&view.state) != searched).await
                {
                    Ok(view) => view.state.clone(),
                    Err(WaitError::Timeout { .. }) => continue,
                    Err(WaitError::Stopped) => return,
                };
            match self.search(&state, term).await {
                Ok(()) => searched = stage(&state),
                Err(error) => {
                    error!(%error, "cannot search the volume store for checkpoints that are newer than the backup; retrying");
                    sleep(backoff.advance()).await;
                }
            }
        }
    }

    async fn search(&self, state: &State, term: Term) -> Result<(), Failure> {
        let Some(cluster) = state.cluster() else { return Ok(()) };
        let Some(url) = state.volume_store() else { return Ok(()) };
        let Some(backup) = state.backup_time() else { return Ok(()) };
        let Some(restored) = cluster.restored else { return Ok(()) };
        let store = Store::open_existing(&url.parse()?).await?;
        if store.is_marked(cluster.id, SEARCHED).await? {
            return Ok(());
        }
        let backup = state.timeline().real_time(backup);
        let is_newer = |target, time: i64| is_newer(state, cluster.id, target, time.saturating_sub(backup.0));
        let found = store.newest_checkpoints(restored.from, is_newer).await?;
        let count = found.len();
        for (index, command) in
            found.into_iter().filter_map(|found| salvage(state, cluster.id, found)).enumerate()
        {
            let request =
                Request { actor: Actor::Leader, id: None, command: Command::Volume(Box::new(command)) };
            loop {
                match self
                    .commands
                    .submit_in_term(term, request.clone(), Instant::now() + READ_DEADLINE)
                    .await
                {
                    Ok(_) => break,
                    // A new search would bring back the snapshots that the operator deletes to get below the limit.
                    Err(SubmitError::Rejected(why @ Rejection::TooManyVolumes(_))) => {
                        error!(%why, left = count - index, "cannot salvage more checkpoints; delete some snapshots");
                        sleep(RECHECK).await;
                    }
                    Err(error) => return Err(error.to_string().into()),
                }
            }
        }
        info!(count, "searched the volume store for checkpoints that are newer than the backup");
        if restored.confirmed {
            store.mark(cluster.id, SEARCHED).await?;
        }
        Ok(())
    }
}

/// Whether the backup lacks a checkpoint of the old cluster. `age`: how long after the backup it is dated, in nanoseconds.
fn is_newer(state: &State, cluster: Uuid, target: Target, age: i64) -> bool {
    match state.volume(&target.owner) {
        Some(volume) if volume.name.kind == VolumeKind::Machine => false,
        // Its count is that of the backup until this cluster has recorded a checkpoint.
        Some(volume) if volume.head.as_ref().is_none_or(|head| !is_stored_by(cluster, &head.name)) => {
            target.sequence > volume.checkpoints && age > -MAX_SKEW_NANOS
        }
        _ => age > 0 || state.volume_snapshot(&target.owner).is_some_and(VolumeSnapshot::is_uploading),
    }
}

/// `None` for saved memory, which is useless without its key.
fn salvage(state: &State, cluster: Uuid, found: Found) -> Option<VolumeCommand> {
    let Found { owner, checkpoint, written, label, .. } = found;
    let id = label.as_ref().map_or(owner, |label| label.volume);
    let volume = state.volume(&id);
    let labelled =
        label.as_ref().and_then(|label| VolumeName::parse(label.namespace.parse().ok()?, &label.name).ok());
    // Nobody but operators can have been given a namespace that is named after this cluster.
    let unknown = || {
        let namespace = format!("lost-{:08x}", cluster.as_fields().0).parse().ok()?;
        VolumeName::parse(namespace, &id.to_string()).ok()
    };
    let name = volume.map(|volume| volume.name.clone()).or(labelled).or_else(unknown)?;
    // Without a label, any volume but a container's home or disk may have been used by a virtual machine since.
    let has_vms = || {
        state.agents().any(|agent| {
            agent.spec.effective_capabilities().features.contains(Capabilities::VIRTUAL_MACHINES)
        })
    };
    let is_owned =
        volume.is_some_and(|volume| volume.name.kind != VolumeKind::Named && volume.head.is_some());
    let is_marked = volume.is_some_and(|volume| volume.vm_written.is_some())
        || label.as_ref().map_or_else(|| !is_owned && has_vms(), |label| label.vm_written);
    let checkpoint = Checkpoint {
        vm_written: is_marked.then_some(()),
        time: Timestamp(label.as_ref().map_or(written, |label| label.time)),
        size_bytes: checkpoint.size,
        used_bytes: label.map_or(checkpoint.data_bytes, |label| label.used_bytes).min(checkpoint.size),
        uploaded_bytes: 0,
        name: checkpoint.reference.name,
        digest: checkpoint.reference.digest,
    };
    (name.kind != VolumeKind::Machine).then_some(VolumeCommand::SalvageCheckpoint {
        volume: id,
        name,
        checkpoint,
    })
}
