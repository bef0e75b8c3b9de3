//! Builds the test data directory and the expected results.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use openraft::{EntryPayload, Membership, RaftSnapshotBuilder as _, Vote};
use sandkeeper_control_consensus::history::checkpoints::{Checkpoint, Checkpoints};
use sandkeeper_control_consensus::history::feed::AppliedEntry;
use sandkeeper_control_consensus::history::index::SubjectIndex;
use sandkeeper_control_consensus::raft::snapshots::{SnapshotBuilder, SnapshotState};
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_log::raft_types::{EntryData, LogEntry, LogId, Member, StoredMembership};
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::lock::DataDirLock;
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use sandkeeper_statemachine::{Entry, ReportedState, State};
use test_lives::world::World;

use super::{Outcome, copy};

/// The size of a database, larger than a sled segment.
const DATABASE_BYTES: u64 = 2_600_000;
const SANDBOXES: usize = 260;

fn id(index: u64) -> LogId {
    LogId::new(1.into(), index)
}

fn membership() -> Membership<u64, Member> {
    let member = Member {
        name: "node-1".to_owned(),
        peer_address: "node-1:7601".to_owned(),
        api_address: "node-1:7600".to_owned(),
    };
    Membership::new(vec![[7].into()], BTreeMap::from([(7, member)])).unwrap()
}

/// The expected revision and digests after each log index.
pub(super) struct Truth {
    digests: Vec<(u64, String)>,
    log: String,
    least_committed: u64,
}

impl Truth {
    /// Classifies a reader's output.
    pub(super) fn judge(&self, said: &str) -> (Outcome, String) {
        let value = |name: &str| {
            let line = said
                .lines()
                .find_map(|line| line.split_once(&format!("{name} ")).filter(|(a, _)| a.is_empty()));
            line.map(|(_, value)| value.to_owned())
        };
        if let Some(error) = value("error") {
            let names_a_place =
                ["log", "snapshot", "node.toml", "index"].iter().any(|name| error.contains(name));
            return (if names_a_place { Outcome::Detected } else { Outcome::Wrong }, error);
        }
        if let Some(wrong) = value("wrong") {
            return (Outcome::Wrong, wrong);
        }
        let [Some(log), Some(committed), Some(state)] = ["log", "committed", "state"].map(value) else {
            return (Outcome::Wrong, format!("it said too little: {said}"));
        };
        let committed: u64 = committed.parse().unwrap();
        let expected = &self.digests[committed as usize].1;
        let same = log == self.log && state == *expected && committed >= self.least_committed;
        if same {
            (Outcome::Harmless, String::new())
        } else {
            let what =
                format!("committed {committed}, state {state} for {expected}, log {log} for {}", self.log);
            (Outcome::Wrong, what)
        }
    }
}

/// One digest over all log entries.
pub(super) fn digest_of_log<'a>(entries: impl IntoIterator<Item = &'a LogEntry>) -> String {
    let mut hasher = blake3::Hasher::new();
    for entry in entries {
        hasher.update(format!("{:?} {:?}", entry.log_id, entry.payload).as_bytes());
        if let EntryPayload::Normal(data) = &entry.payload {
            hasher.update(data.bytes());
        }
    }
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Formats the identity and the vote. Like the log, they are not part of the state.
pub(super) fn whose(identity: &NodeIdentity, vote: &str) -> String {
    format!("{} {} {:?} {vote}", identity.name, identity.node_id, identity.cluster_id)
}

fn vote() -> Vote<openraft::alias::LeaderIdOf<sandkeeper_control_log::raft_types::TypeConfig>> {
    Vote::new_committed(1, 7)
}

/// Entries of all sizes, including multi-part ones.
fn entries() -> (Vec<LogEntry>, Vec<AppliedEntry>) {
    let mut world = World::with_agent();
    for round in 0..SANDBOXES {
        let size = [10, 900, 5_000, 30_000, 60_000][round % 5];
        let id = world.create_large(&format!("s{round}"), size);
        let endpoints = Vec::new();
        world.report(&id, ReportedState::Running { endpoints, lease_revision: 0 });
        if round >= 90 || round % 2 == 0 {
            let exited = ReportedState::Exited {
                exit_code: Some(0),
                reason: String::new(),
                expired: false,
                lease_over: false,
            };
            world.report(&id, exited);
        }
    }
    let mut payloads = vec![EntryPayload::Membership(membership()), EntryPayload::Blank];
    let mut applied = Vec::new();
    for (number, entry) in world.entries.iter().enumerate() {
        if number % 40 == 7 {
            let events = entry.events.clone();
            payloads.push(EntryPayload::Normal(EntryData::new(Entry::new(
                0,
                1,
                entry.time,
                events.into_vec(),
            ))));
        }
        applied.push(AppliedEntry::new(entry.decided_term, payloads.len() as u64, Arc::clone(entry)));
        payloads.push(EntryPayload::Normal(EntryData::new(Entry::clone(entry))));
    }
    let log = (0..).zip(payloads).map(|(index, payload)| LogEntry { log_id: id(index), payload }).collect();
    (log, applied)
}

/// Creates the data directories of a killed node and a cleanly stopped one, and the expected results.
pub(super) fn make(directory: &Path) -> (Vec<PathBuf>, Truth) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(fill(directory))
}

async fn fill(directory: &Path) -> (Vec<PathBuf>, Truth) {
    let killed = directory.join("killed");
    let ended = directory.join("ended");
    let data = directory.join("living");
    let identity = NodeIdentity {
        node_id: 7_877_223_900,
        cluster_id: Some("c-1".to_owned()),
        name: "node-1".to_owned(),
    };
    drop(DataDirLock::acquire(&data).unwrap());
    identity.save(&data).unwrap();
    let (log, applied) = entries();
    let mut state = State::new();
    let mut digests = Vec::new();
    let mut checkpoints = Checkpoints::default();
    let snapshots = SnapshotStore::open(&data.join("snapshots")).unwrap();
    let options = LogOptions { database_bytes: DATABASE_BYTES, ..LogOptions::default() };
    let mut store = LogStore::open(&data.join("log"), options).unwrap();
    store.save_vote(&Vote::new(1, 7)).await.unwrap();
    store.save_vote(&vote()).await.unwrap();
    let count = log.len();
    for (at, entry) in log.iter().enumerate() {
        // Some entries replace truncated ones.
        if at % 100 == 50 {
            let other =
                (0..3).map(|more| LogEntry { log_id: id((at + more) as u64), payload: EntryPayload::Blank });
            store.blocking_append(other.collect::<Vec<_>>()).await.unwrap();
            store.truncate_after(Some(id(at as u64 - 1))).await.unwrap();
        }
        store.blocking_append([entry.clone()]).await.unwrap();
        store.save_committed(Some(entry.log_id)).await.unwrap();
        let index = at as u64;
        let position = Checkpoint { index, revision: state.revision(), digest: state.history_digest() };
        if at % 64 == 0 {
            checkpoints.keep(position);
        }
        if let EntryPayload::Normal(data) = &entry.payload {
            state.apply(&data.entry().unwrap(), 1);
        }
        digests.push((state.revision(), state.state_digest().to_string()));
        if at == count / 3 || at == count * 3 / 4 {
            let membership = StoredMembership::new(Some(id(0)), membership());
            let view = View { state: state.clone(), applied: Some(entry.log_id), membership };
            let store = snapshots.clone();
            let known = SnapshotState::default();
            let mut builder = SnapshotBuilder::new(view, checkpoints.clone(), store, known);
            builder.build_snapshot().await.unwrap();
        }
    }
    store.purge(id(count as u64 / 4)).await.unwrap();
    while store.reader().find_places().await.unwrap() {}
    let databases = fs::read_dir(data.join("log")).unwrap().map(|entry| entry.unwrap().file_name());
    let databases = databases.filter(|name| name.to_string_lossy().starts_with("log-")).count();
    assert!(databases > 1, "some are sealed");
    SubjectIndex::open(&data.join("index")).unwrap().fill(&applied, 150).unwrap();
    copy(&data, &killed);
    store.shutdown().await.unwrap();
    copy(&data, &ended);
    for base in [&killed, &ended] {
        let left_over = base.join("log/fetching/log-00000000000000000003");
        fs::create_dir_all(&left_over).unwrap();
        fs::write(left_over.join("db"), vec![7; 10_000]).unwrap();
    }
    let truth = Truth {
        digests,
        log: format!("{} {}", digest_of_log(&log), whose(&identity, &vote().to_string())),
        least_committed: count as u64 * 3 / 4,
    };
    (vec![killed, ended], truth)
}
