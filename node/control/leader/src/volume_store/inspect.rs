//! Checks the checkpoint of a volume or snapshot in the store, and records what it finds.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_statemachine::{Actor, Command, Request, State, VolumeCommand};
use sandkeeper_store::{Progress, Store, Verifier};
use tokio::time::Instant;
use tracing::error;
use uuid::Uuid;

use crate::commands::Commands;
use crate::wire::stored;

/// How long a command, and the read after it, may take.
const DEADLINE: Duration = Duration::from_secs(10);
/// How many checkpoints of one volume are checked in a row, if each is superseded before its damage is recorded.
const ATTEMPTS: usize = 5;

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

/// Checks volumes and snapshots one after another. Objects that they share are examined once.
pub struct Inspector {
    raft: RaftNode,
    commands: Commands,
    store: Store,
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
        let (mut finding, mut checked) = (Finding::NoCheckpoint, None);
        for _ in 0..ATTEMPTS {
            let state = self.raft.replica().state();
            let Some(reference) = state.reference(&id) else { return Ok(Finding::NoCheckpoint) };
            let (checkpoint, damage) = (stored(reference.checkpoint), reference.damage.cloned());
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
                    let (checkpoint, repair) = (checkpoint.name, damage.repair);
                    self.record(VolumeCommand::FinishRepair { checkpoint, repair, replacement: None })
                        .await?;
                    finding = Finding::Damaged(damage.reason);
                    continue;
                }
                (Err(error), damage) if error.is_damage() => {
                    let reason = error.to_string();
                    if damage.is_none() && self.recorder.is_some() {
                        error!(volume, checkpoint = checkpoint.name, reason, "a checkpoint is damaged");
                        let (checkpoint, reason) = (checkpoint.name.clone(), reason.clone());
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

    /// Submits a command, and waits until this replica has applied it.
    pub async fn record(&self, command: VolumeCommand) -> Result<(), Failure> {
        let Some(actor) = self.recorder.clone() else { return Ok(()) };
        let request = Request { actor, id: None, command: Command::Volume(Box::new(command)) };
        let deadline = Instant::now() + DEADLINE;
        self.commands.submit(request, deadline).await.map_err(|error| error.to_string())?;
        self.raft.read_index(deadline).await.map_err(|error| error.to_string())?;
        Ok(())
    }
}
