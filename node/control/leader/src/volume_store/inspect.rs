//! Checks a checkpoint or a blob in the store, and records what it finds.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_wire::{blob_ref, stored};
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_statemachine::{
    Actor, BlobAction, BlobDigest, BlobState, CatalogAction, CatalogCommand, Command, Label, Request, State,
    StoredBlob, VolumeCommand,
};
use sandkeeper_store::{BlobRef, Progress, Store, Verifier};
use tokio::time::Instant;
use tracing::error;
use uuid::Uuid;

use crate::commands::Commands;

/// How long a command, and the read after it, may take.
const DEADLINE: Duration = Duration::from_secs(10);
/// How many checkpoints of one volume are checked in a row, if each is superseded before its damage is recorded.
const ATTEMPTS: usize = 5;
/// The state does not record how a blob is damaged.
const BLOB_DAMAGE: &str = "a part was found missing or corrupt";

/// Why a check or a search could not be made.
pub type Failure = Box<dyn Error + Send + Sync>;

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    NoCheckpoint,
    Whole,
    Damaged(String),
    /// It had this damage, which is now repaired.
    Repaired(String),
}

/// Checks volumes, snapshots and blobs one after another. Objects that they share are examined once.
pub struct Inspector {
    raft: RaftNode,
    commands: Commands,
    store: Store,
    /// The recorded URL of the store.
    url: String,
    cluster: Uuid,
    progress: Progress,
    verifier: Verifier,
    /// For checkpoints with recorded damage, which only reading all of their data can disprove.
    thorough: Verifier,
    /// Who records the findings. `None`: nothing is changed.
    recorder: Option<Actor>,
}

impl Inspector {
    /// Opens the recorded store. `reads` selects the packs whose data is verified; see [`Verifier::reading`].
    ///
    /// The store must have the cluster's marker, because every object is missing from the wrong store.
    pub async fn open(
        raft: &RaftNode,
        commands: &Commands,
        recorder: Option<Actor>,
        reads: impl Fn(u64) -> bool + Send + Sync + 'static,
        progress: &Progress,
    ) -> Result<Self, Failure> {
        let state = raft.replica().state();
        let (cluster, url) =
            state.cluster().zip(state.volume_store()).ok_or("the cluster has no volume store")?;
        let store = Store::open_existing(&url.parse()?).await?;
        store.require_marker(cluster.id, url).await?;
        Ok(Self {
            raft: raft.clone(),
            commands: commands.clone(),
            verifier: Verifier::new(&store).reading(reads, progress),
            thorough: Verifier::new(&store).reading(|_| true, progress),
            store,
            url: url.to_owned(),
            cluster: cluster.id,
            progress: progress.clone(),
            recorder,
        })
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Lists the store once, in preparation for checking all of `state`.
    pub async fn list(&mut self, state: &State) -> Result<(), Failure> {
        let targets = state.referenced_checkpoints().filter_map(|checkpoint| stored(checkpoint).target());
        let clusters: BTreeSet<_> = targets.map(|target| target.cluster).collect();
        for cluster in clusters {
            self.verifier.list(cluster).await?;
        }
        Ok(())
    }

    /// Checks the current checkpoint of the volume or snapshot with this id.
    pub async fn inspect(&mut self, id: Uuid) -> Result<Finding, Failure> {
        let mut finding = Finding::NoCheckpoint;
        let mut checked = None;
        // Each round reads the state again, to see what the last one has recorded, or that the checkpoint was superseded.
        for _ in 0..ATTEMPTS {
            let state = self.raft.replica().state();
            let Some(reference) = state.reference(&id) else { return Ok(Finding::NoCheckpoint) };
            let checkpoint = stored(reference.checkpoint);
            let damage = reference.damage.cloned();
            let volume = reference.volume_name.to_string();
            drop(state);
            if checked.as_ref() == Some(&checkpoint) && (damage.is_some() || self.recorder.is_none()) {
                break;
            }
            let verifier = if damage.is_some() { &mut self.thorough } else { &mut self.verifier };
            match (verifier.check(&checkpoint).await, damage) {
                (Ok(()), None) if let Finding::Damaged(reason) = finding => {
                    return Ok(Finding::Repaired(reason));
                }
                (Ok(()), None) => return Ok(Finding::Whole),
                (Ok(()), Some(damage)) if self.recorder.is_none() => {
                    return Ok(Finding::Damaged(format!(
                        "{}; it is whole again, which --repair records",
                        damage.reason
                    )));
                }
                (Ok(()), Some(damage)) => {
                    let checkpoint = checkpoint.name;
                    let repair = damage.repair;
                    self.record(VolumeCommand::FinishRepair { checkpoint, repair, replacement: None })
                        .await?;
                    finding = Finding::Damaged(damage.reason);
                    continue;
                }
                (Err(error), damage) if error.is_damage() => {
                    let reason = error.to_string();
                    if damage.is_none() && self.recorder.is_some() {
                        mark(Mark::DamageFound);
                        error!(volume, checkpoint = checkpoint.name, reason, "a checkpoint is damaged");
                        let checkpoint = checkpoint.name.clone();
                        let reason = reason.clone();
                        self.record(VolumeCommand::ReportDamage { checkpoint, reason }).await?;
                    }
                    finding = Finding::Damaged(reason);
                }
                (Err(error), _) => return Err(error.into()),
            }
            checked = Some(checkpoint);
        }
        Ok(finding)
    }

    /// Checks the sizes of a blob's parts, or with `reads` their data.
    pub async fn inspect_blob(
        &self,
        namespace: &Label,
        digest: BlobDigest,
        reads: bool,
    ) -> Result<Finding, Failure> {
        let Some(blob) = self.blob(namespace, digest) else { return Ok(Finding::NoCheckpoint) };
        let was_damaged = blob.state == BlobState::Damaged;
        let checked = if reads || was_damaged {
            self.store.verify_blob(blob_ref(blob), blob.size_bytes, &self.progress).await
        } else {
            self.store.require_blob(blob_ref(blob), blob.size_bytes).await
        };
        match checked {
            Ok(()) if !was_damaged => Ok(Finding::Whole),
            Ok(()) if self.recorder.is_some() => self.adopt_blob(namespace, digest).await,
            Ok(()) => {
                Ok(Finding::Damaged(format!("{BLOB_DAMAGE}; it is whole again, which --repair records")))
            }
            Err(error) => self.report_blob(namespace, blob, error).await,
        }
    }

    /// Copies a blob under this cluster's id unless it is there, verifies the copy, and records it as whole.
    pub async fn adopt_blob(&self, namespace: &Label, digest: BlobDigest) -> Result<Finding, Failure> {
        let Some(blob) = self.blob(namespace, digest) else { return Ok(Finding::NoCheckpoint) };
        let copy = async {
            self.store.adopt_blob(blob_ref(blob), blob.size_bytes, self.cluster).await?;
            let copy = BlobRef { cluster: self.cluster, id: blob.object };
            self.store.verify_blob(copy, blob.size_bytes, &self.progress).await
        };
        if let Err(error) = copy.await {
            return self.report_blob(namespace, blob, error).await;
        }
        self.record_blob(namespace, BlobAction::Adopt(digest, blob.object)).await?;
        Ok(match (blob.state, self.blob(namespace, digest).map(|now| now.state)) {
            (_, Some(BlobState::Damaged)) => Finding::Damaged(BLOB_DAMAGE.to_owned()),
            (BlobState::Damaged, _) => Finding::Repaired(BLOB_DAMAGE.to_owned()),
            _ => Finding::Whole,
        })
    }

    fn blob(&self, namespace: &Label, digest: BlobDigest) -> Option<StoredBlob> {
        self.raft.replica().look(|view| view.state.blob(namespace, digest))
    }

    /// Records the damage of a blob, so that the next push or build replaces it. Fails for any other error.
    async fn report_blob(
        &self,
        namespace: &Label,
        blob: StoredBlob,
        error: sandkeeper_store::Error,
    ) -> Result<Finding, Failure> {
        if !error.is_damage() {
            return Err(error.into());
        }
        // It was deleted or replaced meanwhile.
        if self.blob(namespace, blob.digest).map(blob_ref) != Some(blob_ref(blob)) {
            return Ok(Finding::NoCheckpoint);
        }
        if blob.state != BlobState::Damaged && self.recorder.is_some() {
            error!(%namespace, digest = %blob.digest, %error, "a blob is damaged");
            self.record_blob(namespace, BlobAction::ReportDamage(blob.digest, blob.object)).await?;
        }
        Ok(Finding::Damaged(error.to_string()))
    }

    async fn record_blob(&self, namespace: &Label, action: BlobAction) -> Result<(), Failure> {
        let namespace = namespace.clone();
        let action = CatalogAction::Blob(action);
        self.submit(Command::Catalog(Box::new(CatalogCommand { namespace, action }))).await
    }

    /// Submits a command, and waits until this replica has applied it.
    pub async fn record(&self, command: VolumeCommand) -> Result<(), Failure> {
        self.submit(Command::Volume(Box::new(command))).await
    }

    async fn submit(&self, command: Command) -> Result<(), Failure> {
        let Some(actor) = self.recorder.clone() else { return Ok(()) };
        if self.raft.replica().look(|view| view.state.volume_store() != Some(self.url.as_str())) {
            return Err("the volume store was replaced meanwhile".into());
        }
        let request = Request { actor, id: None, command };
        let deadline = Instant::now() + DEADLINE;
        self.commands.submit(request, deadline).await.map_err(|error| error.to_string())?;
        self.raft.read_index(deadline).await.map_err(|error| error.to_string())?;
        Ok(())
    }
}
