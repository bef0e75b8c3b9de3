//! Turns the data directory of a stopped node into that of a new one-node cluster, after the quorum is lost.
//!
//! A recovery is a [restore](crate::backup) whose source is the node's snapshot and its **whole** log. An entry that
//! the node does not know to be committed may have been acknowledged, so it is kept. The old log stays as history
//! (decision 057).
//!
//! All functions block.

mod build;
mod switch;

use std::io;
use std::path::{Path, PathBuf};

use sandkeeper_control_log::raft_types::{NodeId, name_of};
use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::identity::{self, NodeIdentity};
use sandkeeper_control_log::storage::lock::DataDirLock;
use sandkeeper_statemachine::Revision;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

use self::switch::Switch;
use crate::backup::BackupError;
use crate::inspect::{InspectError, Problem, ReadLock, VerifyProgress, WholeLog, verify};

/// Why a data directory was not recovered.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The directory is in use, or cannot be read.
    #[error(transparent)]
    Read(#[from] InspectError),
    /// The directory is damaged, unsuitable or recovered already.
    #[error("{0}")]
    Refused(String),
    /// A file operation failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The new data could not be written. The original is unchanged.
    #[error(
        "cannot write the recovered data, which needs about as much space as the original; nothing was changed"
    )]
    Write(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl From<io::Error> for RecoverError {
    fn from(error: io::Error) -> Self {
        Self::Write(error.into())
    }
}

impl From<BackupError> for RecoverError {
    fn from(error: BackupError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// A surviving node's identity, and how recent its data is.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Survivor {
    /// The node's name.
    pub name: String,
    /// The cluster that it belongs to.
    pub cluster_id: String,
    /// Whether that cluster is secured.
    pub secured: bool,
    /// The names of the other voters.
    pub other_voters: Vec<String>,
    /// The term of its last entry. The survivor with the highest term, and then index, has the newest data.
    pub last_term: u64,
    /// The index of its last entry.
    pub last_index: u64,
    /// How many entries at the end of the log it does not know to be committed.
    pub not_known_committed: u64,
    /// The revision after the last entry.
    pub revision: Revision,
    /// The time of the last event, in Unix nanoseconds.
    pub last_event_nanos: i64,
    /// The number of sandboxes.
    pub sandboxes: usize,
    /// The number of agents.
    pub agents: usize,
    /// The number of volumes, including homes and disks.
    pub volumes: usize,
}

/// The result of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// What the node had.
    pub survivor: Survivor,
    /// The ID of the new cluster.
    pub cluster_id: String,
    /// The node's ID in it.
    pub node_id: NodeId,
    /// The directory with the original data.
    pub original: PathBuf,
}

/// A verified data directory that is locked for a recovery. Dropping it changes nothing.
pub struct Recovery {
    data_dir: PathBuf,
    survivor: Survivor,
    log: WholeLog,
    _lock: DataDirLock,
}

impl Recovery {
    /// Verifies and reads `data_dir`, and keeps it locked.
    pub fn prepare(data_dir: &Path, cancel: &CancellationToken) -> Result<Self, RecoverError> {
        require_sound(data_dir, cancel)?;
        let switch = Switch::new(data_dir);
        let lock = switch.lock()?;
        let (survivor, log) = read(data_dir, cancel)?;
        switch.check()?;
        Ok(Self { data_dir: data_dir.to_owned(), survivor, log, _lock: lock })
    }

    /// What the node has.
    pub fn survivor(&self) -> &Survivor {
        &self.survivor
    }

    /// Replaces the node's data with that of a new cluster. `now_nanos` is the Unix time in nanoseconds.
    ///
    /// If this is interrupted, either the original is intact or [`resume`] finishes the work.
    pub fn commit(self, now_nanos: i64, cancel: &CancellationToken) -> Result<Recovered, RecoverError> {
        let Self { data_dir, survivor, log, _lock } = self;
        let switch = Switch::new(&data_dir);
        switch.stage(|to| build::write(&data_dir, to, &survivor.name, log, now_nanos, cancel))?;
        switch.begin()?;
        switch.finish()?;
        recovered(&data_dir, survivor)
    }
}

/// Verifies and reads `data_dir` without writing to it.
pub fn examine(data_dir: &Path, cancel: &CancellationToken) -> Result<Survivor, RecoverError> {
    require_sound(data_dir, cancel)?;
    let lock = ReadLock::acquire(data_dir)?;
    let (survivor, _) = read(data_dir, cancel)?;
    lock.still_alone()?;
    Ok(survivor)
}

/// Finishes a recovery that was interrupted while it moved files. Returns `None` if there is none.
pub fn resume(data_dir: &Path, cancel: &CancellationToken) -> Result<Option<Recovered>, RecoverError> {
    if !identity::is_recovering(data_dir) {
        return Ok(None);
    }
    let switch = Switch::new(data_dir);
    let _lock = switch.lock()?;
    switch.finish()?;
    let (survivor, _) = read(&data_dir.join(switch::ORIGINAL), cancel)?;
    recovered(data_dir, survivor).map(Some)
}

fn recovered(data_dir: &Path, survivor: Survivor) -> Result<Recovered, RecoverError> {
    let NodeIdentity { node_id, cluster_id, .. } = identity_of(data_dir)?;
    let cluster_id = cluster_id.unwrap_or_default();
    let original = data_dir.join(switch::ORIGINAL);
    Ok(Recovered { survivor, cluster_id, node_id, original })
}

fn identity_of(data_dir: &Path) -> Result<NodeIdentity, RecoverError> {
    let missing = || RecoverError::Refused(format!("{} has no node.toml", data_dir.display()));
    NodeIdentity::load(data_dir)?.ok_or_else(missing)
}

/// Fails if anything is damaged that the node cannot rebuild.
fn require_sound(data_dir: &Path, cancel: &CancellationToken) -> Result<(), RecoverError> {
    // This reports a directory of another user, or an interrupted recovery, as such and not as damage.
    NodeIdentity::load(data_dir)?;
    let found = verify(data_dir, &VerifyProgress::default(), cancel).map_err(|error| match error {
        InspectError::InUse { dir, pid } => RecoverError::Refused(format!(
            "data directory {} is in use by another process (pid {pid}); stop the node first",
            dir.display()
        )),
        other => other.into(),
    })?;
    let is_derived =
        |problem: &Problem| problem.place.starts_with("index") || problem.place.ends_with("places");
    let Some(Problem { place, what }) = found.problems.into_iter().find(|problem| !is_derived(problem))
    else {
        return Ok(());
    };
    Err(RecoverError::Refused(format!(
        "data directory {} is damaged: {}: {what}; `sandkeeper inspect --verify` lists every fault. Recover another \
         survivor, or restore a backup (see docs/operate/recovery.md)",
        data_dir.display(),
        place.display()
    )))
}

fn read(data_dir: &Path, cancel: &CancellationToken) -> Result<(Survivor, WholeLog), RecoverError> {
    let NodeIdentity { node_id, name, .. } = identity_of(data_dir)?;
    // The copy of the snapshots consists of links.
    let absolute = std::path::absolute(data_dir)?;
    let log = Builder::new_current_thread().build()?.block_on(WholeLog::read(&absolute, cancel))?;
    let view = log.view();
    let no_state = || {
        RecoverError::Refused(format!(
            "{name} has never received the state of a cluster; recover another survivor"
        ))
    };
    let cluster = view.state.cluster().ok_or_else(no_state)?;
    let last = view.applied.ok_or_else(no_state)?;
    let others = view.membership.voter_ids().filter(|voter| *voter != node_id);
    let mut other_voters: Vec<_> = others.map(|voter| name_of(&view.membership, voter)).collect();
    other_voters.sort();
    if other_voters.is_empty() {
        let how = if view.state.unconfirmed_restore().is_some() { "is already" } else { "is" };
        return Err(RecoverError::Refused(format!(
            "{name} {how} the only voter of cluster {}, so it needs no recovery; start it with `sandkeeper server`",
            cluster.id
        )));
    }
    let survivor = Survivor {
        name,
        cluster_id: cluster.id.to_string(),
        secured: view.state.is_secured(),
        other_voters,
        last_term: last.committed_leader_id().term,
        last_index: last.index(),
        not_known_committed: log.bounds.not_known_committed,
        revision: view.state.revision(),
        last_event_nanos: view.state.timeline().real_time(view.state.last_time()).0,
        sandboxes: view.state.sandbox_count(),
        agents: view.state.agent_count(),
        volumes: view.state.volume_count(),
    };
    Ok((survivor, log))
}
