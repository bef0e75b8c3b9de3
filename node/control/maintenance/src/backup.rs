//! Verifies a backup, or creates a data directory from one. Neither needs a running cluster.
//!
//! A backup is a snapshot file. A restore creates a one-node cluster with a **new cluster ID**, so nodes and agents of
//! the old cluster do not belong to it until an operator runs `agents rehome`. The `ClusterRestored` event is applied
//! to the state before any node sees it.

#[cfg(test)]
mod fuzz;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use openraft::Membership;
use openraft::storage::RaftLogStorage as _;
use openraft::vote::RaftLeaderId as _;
use sandkeeper_control_consensus::history::{Digests, digests_of};
use sandkeeper_control_consensus::raft::snapshots;
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_consensus::security::marker;
use sandkeeper_control_log::raft_types::{LogId, Member, NodeId, StoredMembership, Vote};
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::lock::DataDirLock;
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use sandkeeper_control_log::storage::snapshot::{SnapshotFile, SnapshotStore};
use sandkeeper_control_log::storage::{REPLACE, StorageError};
use sandkeeper_statemachine::{
    Actor, AgentStatus, Command, DecisionContext, Draft, Entry, Request, State, Term, Timestamp,
};
use uuid::Uuid;

/// The term of the first entry of a restored log. Terms restart because it is a new cluster.
const FIRST_TERM: u64 = 1;

/// Why a backup can't be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file is not a backup, or is incomplete.
    #[error("{} is not a usable backup", path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The data directory is not empty.
    #[error(
        "{} is not empty; a restore creates a new data directory, so choose another path or move the contents away",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// The backup does not contain a cluster.
    #[error("{0}")]
    Refused(String),
    /// A storage operation failed.
    #[error("cannot write the data directory")]
    Storage(#[from] StorageError),
    /// A file operation failed.
    #[error("cannot write the data directory")]
    Io(#[from] io::Error),
}

/// What a backup holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    /// The cluster that was backed up.
    pub cluster_id: String,
    /// Revision and digests of its state.
    pub digests: Digests,
    /// When the last event in it happened, unix nanoseconds.
    pub last_event_nanos: i64,
    /// Sandboxes in it.
    pub sandboxes: usize,
    /// Agents in it.
    pub agents: usize,
    /// Volumes in it, including homes and disks.
    pub volumes: usize,
    /// Volume snapshots in it.
    pub volume_snapshots: usize,
    /// The URL of the store that has their data.
    pub volume_store: Option<String>,
    /// The length of the file.
    pub bytes: u64,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredInfo {
    /// What was restored.
    pub backup: BackupInfo,
    /// The id of the new cluster.
    pub cluster_id: String,
    /// The node's id in the new cluster.
    pub node_id: NodeId,
}

/// Reads a whole backup, and verifies every checksum and the digests of its state. Blocks.
///
/// # Errors
/// If anything is wrong with it.
pub fn verify(path: &Path) -> Result<BackupInfo, BackupError> {
    let Backup { file, state } = read(path)?;
    Ok(info(&file, &state))
}

/// Creates the data directory of a node named `name` from a backup, which may be a pipe or `-` for standard
/// input. `now_nanos` is the Unix time in nanoseconds. Blocks.
///
/// # Errors
/// If the backup is unusable, the directory is not empty, or a disk operation fails. Partial output is removed.
pub fn restore(
    path: &Path,
    data_dir: &Path,
    name: &str,
    now_nanos: i64,
) -> Result<RestoredInfo, BackupError> {
    // A pipe can be read only once, so check the directory first. Check it again because reading can take minutes.
    require_empty(data_dir)?;
    let Backup { file, state } = read(path)?;
    let backup = info(&file, &state);
    let existed = require_empty(data_dir)?;
    let cluster_id = Uuid::new_v4();
    let restored = with_new_cluster_id(state, cluster_id, Timestamp(now_nanos), FIRST_TERM)?;
    let node_id = rand::random_range(1..=u64::MAX);
    // If locking fails, another process owns the directory, so nothing may be removed.
    let lock = DataDirLock::acquire(data_dir)?;
    let written = write_data_dir(data_dir, node_id, name, cluster_id, restored.state, file.id().index + 1)
        .and_then(|()| Ok(give_to_owner(data_dir)?));
    if let Err(error) = written {
        if existed {
            remove_contents(data_dir);
        } else {
            // Leftovers have no identity, so no node uses them.
            let _ = fs::remove_dir_all(data_dir);
        }
        return Err(error);
    }
    drop(lock);
    Ok(RestoredInfo { backup, cluster_id: cluster_id.to_string(), node_id })
}

/// A verified backup file, and the state in it.
pub(crate) struct Backup {
    pub file: SnapshotFile,
    pub state: State,
}

pub(crate) fn read(path: &Path) -> Result<Backup, BackupError> {
    let name = source::name(path);
    // The advice for a node with a damaged file does not apply to a backup.
    let unusable = |error: io::Error| {
        let what = error.to_string().replace(&format!("; {REPLACE}"), "");
        BackupError::Unusable { path: name.to_owned(), source: io::Error::new(error.kind(), what) }
    };
    let file = source::open(path).map_err(unusable)?;
    let file = SnapshotFile::from_file(file, name).map_err(|error| unusable(error.into()))?;
    let state = snapshots::read(&file).map_err(unusable)?.state;
    Ok(Backup { file, state })
}

pub(crate) fn info(file: &SnapshotFile, state: &State) -> BackupInfo {
    BackupInfo {
        cluster_id: state.cluster().map_or_default(|cluster| cluster.id.to_string()),
        digests: digests_of(state),
        last_event_nanos: state.timeline().real_time(state.last_time()).0,
        sandboxes: state.sandbox_count(),
        agents: state.agent_count(),
        volumes: state.volume_count(),
        volume_snapshots: state.volume_snapshot_count(),
        volume_store: state.volume_store().map(str::to_owned),
        bytes: file.length(),
    }
}

/// Fails if the directory is not empty. Returns whether it exists.
fn require_empty(data_dir: &Path) -> Result<bool, BackupError> {
    match fs::read_dir(data_dir) {
        Ok(entries) => {
            if entries.flatten().any(|entry| is_data(&entry)) {
                return Err(BackupError::NotEmpty(data_dir.to_owned()));
            }
            Ok(true)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Whether the entry is anything but the `lost+found` of a new ext4 file system.
fn is_data(entry: &DirEntry) -> bool {
    entry.file_name() != "lost+found"
}

/// Gives the new files to the directory's owner, because root may restore for the node's user.
pub(crate) fn give_to_owner(data_dir: &Path) -> io::Result<()> {
    let owner = fs::metadata(data_dir)?;
    let mut directories = vec![data_dir.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if !is_data(&entry) {
                continue;
            }
            let metadata = entry.metadata()?;
            if (metadata.uid(), metadata.gid()) != (owner.uid(), owner.gid()) {
                lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
            }
            if metadata.is_dir() {
                directories.push(entry.path());
            }
        }
    }
    Ok(())
}

/// The entries that give a state a new cluster ID, and the state after them.
pub(crate) struct Restored {
    pub entries: Vec<Entry>,
    pub state: State,
}

/// Gives a state a new cluster ID. Every agent is LOST until it joins the new cluster, so that nothing is placed on it.
pub(crate) fn with_new_cluster_id(
    state: State,
    cluster_id: Uuid,
    now: Timestamp,
    term: Term,
) -> Result<Restored, BackupError> {
    let mut commands =
        vec![(Actor::Client("cluster restore".into()), Command::RestoreCluster { cluster_id })];
    commands.extend(state.agents().filter(|agent| agent.status == AgentStatus::Ready).map(|agent| {
        let spec = &agent.spec;
        (Actor::Leader, Command::LoseAgent { agent: spec.agent_id.clone(), incarnation: spec.incarnation })
    }));
    let now = state.resumed_time(now);
    let mut entries = Vec::new();
    let mut draft = Draft::new(state, now);
    for (actor, command) in commands {
        // A large fleet needs several entries.
        if draft.is_full() {
            let (entry, state) = draft.seal(term);
            entries.push(entry);
            draft = Draft::new(state, now);
        }
        let request = Request { actor, id: None, command };
        draft
            .decide(&request, &mut RestoreContext)
            .map_err(|rejection| BackupError::Refused(rejection.to_string()))?;
    }
    let (entry, state) = draft.seal(term);
    entries.push(entry);
    Ok(Restored { entries, state })
}

/// The membership of a new cluster. The node reports its addresses when it starts.
pub(crate) fn only_voter(node_id: NodeId, name: &str) -> Result<Membership<NodeId, Member>, BackupError> {
    let member = Member { name: name.to_owned(), ..Member::default() };
    Membership::new(vec![BTreeSet::from([node_id])], BTreeMap::from([(node_id, member)]))
        .map_err(|error| BackupError::Refused(error.to_string()))
}

/// A minimal decision context: a restore needs no placement or randomness.
struct RestoreContext;

impl DecisionContext for RestoreContext {
    fn new_uuid(&mut self) -> Uuid {
        Uuid::new_v4()
    }
}

/// Writes the identity last, because a directory without one belongs to no node.
fn write_data_dir(
    data_dir: &Path,
    node_id: NodeId,
    name: &str,
    cluster_id: Uuid,
    state: State,
    index: u64,
) -> Result<(), BackupError> {
    let leader = openraft::impls::leader_id_std::LeaderId::new(FIRST_TERM, node_id).to_committed();
    let applied = LogId::new(leader, index);
    let membership = StoredMembership::new(Some(applied), only_voter(node_id, name)?);
    if state.is_secured() {
        marker::write(data_dir)?;
    }
    let view = View { state, applied: Some(applied), membership };
    let store = SnapshotStore::open(&data_dir.join("snapshots"))?;
    snapshots::write(
        &store,
        &view,
        &sandkeeper_control_consensus::history::checkpoints::Checkpoints::default(),
    )?;
    let mut log = LogStore::open(&data_dir.join("log"), LogOptions::default())?;
    // The log's writer responds through a runtime, and this thread has none.
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.block_on(async {
        log.save_vote(&Vote::new(FIRST_TERM, node_id)).await?;
        log.shutdown().await.map_err(io::Error::from)
    })?;
    let cluster_id = Some(cluster_id.to_string());
    NodeIdentity { node_id, cluster_id, name: name.to_owned() }.save(data_dir)?;
    Ok(())
}

/// Empties the directory, and keeps it with its owner. Best effort: leftovers have no identity, so no node
/// uses them.
fn remove_contents(data_dir: &Path) {
    for entry in fs::read_dir(data_dir).into_iter().flatten().flatten().filter(is_data) {
        let path = entry.path();
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        if let Err(error) = removed {
            tracing::warn!(path = %path.display(), %error, "cannot remove the files of an unfinished restore");
        }
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_control_consensus::history::checkpoints::Checkpoints;
    use sandkeeper_statemachine::Agent;
    use test_lives::world::World;

    use super::*;

    /// A backup of a cluster with two sandboxes.
    fn backup(directory: &Path) -> (PathBuf, State) {
        let mut world = World::with_agent();
        world.create_strong("web");
        world.create_strong("db");
        let leader = openraft::impls::leader_id_std::LeaderId::new(3, 7).to_committed();
        let view = View {
            state: world.state.clone(),
            applied: Some(LogId::new(leader, 40)),
            membership: StoredMembership::default(),
        };
        let store = SnapshotStore::open(directory).unwrap();
        let file = snapshots::write(&store, &view, &Checkpoints::default()).unwrap();
        (file.path().to_owned(), world.state)
    }

    #[test]
    fn a_restore_keeps_everything_and_is_another_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let (path, state) = backup(&directory.path().join("from"));
        let found = verify(&path).unwrap();
        assert_eq!((found.digests, found.sandboxes, found.agents), (digests_of(&state), 2, 1));
        let data_dir = directory.path().join("to");
        let restored = restore(&path, &data_dir, "node-1", 5_000_000_000).unwrap();
        assert_eq!(restored.backup, found);
        assert_ne!(restored.cluster_id, found.cluster_id);

        let identity = NodeIdentity::load(&data_dir).unwrap().unwrap();
        assert_eq!(identity.name, "node-1");
        assert_eq!((identity.node_id, identity.cluster_id), (restored.node_id, Some(restored.cluster_id)));
        let store = SnapshotStore::open(&data_dir.join("snapshots")).unwrap();
        let file = store.open_newest(|_| false).unwrap().unwrap();
        let snapshots::LoadedSnapshot { header, state: now } = snapshots::read(&file).unwrap();
        assert_eq!(header.meta.last_log_id.map(|id| id.index()), Some(41), "behind what the backup holds");
        assert_eq!(now.sandbox_count(), 2);
        assert!(state.agents().all(Agent::schedulable) && !now.agents().any(Agent::schedulable));
        let cluster = now.cluster().unwrap();
        assert_eq!(cluster.restored.unwrap().from, state.cluster().unwrap().id);
        assert!(now.unconfirmed_restore().is_some());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_restore_by_root_keeps_the_owner_of_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let (path, _) = backup(&directory.path().join("from"));
        let data_dir = directory.path().join("to");
        fs::create_dir(&data_dir).unwrap();
        lchown(&data_dir, Some(12_345), Some(12_346)).expect("this test needs root");
        restore(&path, &data_dir, "a", 0).unwrap();
        for made in
            [data_dir.clone(), data_dir.join("log"), data_dir.join("log/end"), data_dir.join("snapshots")]
        {
            let made = fs::metadata(&made).unwrap_or_else(|error| panic!("{}: {error}", made.display()));
            assert_eq!((made.uid(), made.gid()), (12_345, 12_346));
        }
    }

    #[test]
    fn an_invalid_or_incomplete_backup_is_rejected_and_creates_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let (path, _) = backup(&directory.path().join("from"));
        let content = fs::read(&path).unwrap();
        let data_dir = directory.path().join("to");
        let bad = directory.path().join("bad");
        let mut flipped = content.clone();
        *flipped.last_mut().unwrap() ^= 1;
        for wrong in [&b"hello"[..], &content[..content.len() - 1], &flipped] {
            fs::write(&bad, wrong).unwrap();
            assert!(matches!(verify(&bad), Err(BackupError::Unusable { .. })));
            let error = restore(&bad, &data_dir, "a", 0).unwrap_err();
            let BackupError::Unusable { source, .. } = &error else { panic!("{error}") };
            assert!(!source.to_string().contains("clear"), "no node is to be replaced: {source}");
            assert!(!data_dir.exists());
        }
        assert!(verify(&directory.path().join("none")).is_err());
    }

    #[test]
    fn a_non_empty_directory_is_left_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let (path, _) = backup(&directory.path().join("from"));
        let data_dir = directory.path().join("to");
        fs::create_dir(&data_dir).unwrap();
        fs::write(data_dir.join("precious"), "x").unwrap();
        let error = restore(&path, &data_dir, "a", 0).unwrap_err();
        assert!(matches!(error, BackupError::NotEmpty(_)), "{error}");
        assert_eq!(fs::read_dir(&data_dir).unwrap().count(), 1);
        // An empty directory is accepted, because it may be a mount point.
        fs::remove_file(data_dir.join("precious")).unwrap();
        restore(&path, &data_dir, "a", 0).unwrap();
    }
}
