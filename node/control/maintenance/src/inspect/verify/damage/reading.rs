//! Reading everything as a node does it, in a process of its own.

use std::io::{self, Write as _};
use std::path::Path;

use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, RaftLogReader as _};
use sandkeeper_control_consensus::history::feed::AppliedEntry;
use sandkeeper_control_consensus::history::index::{Key, Place, SubjectIndex};
use sandkeeper_control_consensus::raft::snapshots;
use sandkeeper_control_log::raft_types::LogEntry;
use sandkeeper_control_log::storage::describe;
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use tokio_util::sync::CancellationToken;

use super::directory::{digest_of_log, whose};
use crate::inspect::fold::{Folded, fold};
use crate::inspect::verify::{VerifyProgress, verify};

pub(super) const DIRECTORY: &str = "SANDKEEPER_DAMAGED_FOLDER";

fn print_line(what: &str, value: impl std::fmt::Display) {
    let value = value.to_string().replace('\n', " ");
    writeln!(io::stdout(), "\n{what} {value}").unwrap();
}

#[test]
#[ignore = "it is started by the test beside it"]
fn child_reader() {
    let directory = std::env::var_os(DIRECTORY).expect("only the damage test may start this test");
    let directory = Path::new(&directory);
    // Verify first, because a start modifies the directory.
    match verify(directory, &VerifyProgress::default(), &CancellationToken::new()) {
        Ok(found) => found.problems.iter().for_each(|problem| {
            print_line("problem", format!("{}: {}", problem.place.display(), problem.what));
        }),
        Err(error) => print_line("problem", describe(&error)),
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    if let Err(error) = runtime.block_on(read(directory)) {
        print_line("error", error);
    }
}

/// Reads the directory in the same order as a node.
async fn read(directory: &Path) -> Result<(), String> {
    let text_of = |error: &dyn std::error::Error| describe(error);
    let identity = NodeIdentity::load(directory).map_err(|e| text_of(&e))?.ok_or("node.toml is missing")?;
    let mut store = LogStore::open(&directory.join("log"), LogOptions::default()).map_err(|e| text_of(&e))?;
    let mut reader = store.reader();
    let snapshots = SnapshotStore::open(&directory.join("snapshots")).map_err(|e| text_of(&e))?;
    let newest = snapshots.open_newest(|before| reader.follows(before.map(|id| id.index)));
    let newest = newest.map_err(|e| text_of(&e))?;
    let index = SubjectIndex::open(&directory.join("index")).map_err(|e| text_of(&e))?;
    let loaded = newest.map(|file| snapshots::read(&file)).transpose().map_err(|e| text_of(&e))?;
    let begin = loaded.map_or_else(Folded::empty, Folded::from_snapshot);
    let committed = store.read_committed().await.map_err(|e| text_of(&e))?.map(|id| id.index());
    let committed = committed.max(begin.applied.map(|id| id.index()));
    let cancel = CancellationToken::new();
    let folded = fold(&reader, begin, committed, None, &cancel).await.map_err(|e| text_of(&e))?;
    let mut log = Vec::new();
    while reader.last_index().is_some_and(|last| log.len() as u64 <= last) {
        let read = reader.entries_from(log.len() as u64, 1 << 20).await.map_err(|e| text_of(&e))?;
        if read.is_empty() {
            return Err("the log ends early".to_owned());
        }
        log.extend(read);
    }
    let vote =
        reader.read_vote().await.map_err(|e| text_of(&e))?.map_or_else(String::new, |vote| vote.to_string());
    look_up(&index, &log)?;
    print_line("committed", folded.next_index() - 1);
    print_line("state", folded.state.state_digest());
    print_line("log", format!("{} {}", digest_of_log(&log), whose(&identity, &vote)));
    Ok(())
}

/// Checks the index against the history, as far back as the index claims to be complete.
fn look_up(index: &SubjectIndex, log: &[LogEntry]) -> Result<(), String> {
    let mut revision = 0;
    let mut applied = Vec::new();
    for entry in log {
        let EntryPayload::Normal(data) = &entry.payload else { continue };
        let decoded = data.entry().map_err(|error| error.to_string())?;
        if decoded.base_revision == revision && decoded.decided_term == 1 {
            revision = decoded.last_revision();
            applied.push(AppliedEntry::new(1, entry.log_id.index(), decoded));
        }
    }
    let keys: std::collections::BTreeSet<Key> =
        applied.iter().flat_map(|entry| entry.entry.events.iter().flat_map(Key::of_event)).collect();
    let upto = index.covered_before(revision + 1);
    for key in keys {
        let found = index.lookup(key, upto).map_err(|error| describe(&error))?;
        let Some(found) = found else { continue };
        let of_entry = |entry: &AppliedEntry| {
            let at = entry.index;
            let events = (entry.first_revision..).zip(entry.entry.events.clone());
            let of_key = events.filter(move |(_, event)| Key::of_event(event).any(|other| other == key));
            of_key.map(move |(revision, _)| Place { revision, index: at }).collect::<Vec<_>>()
        };
        let mut expected: Vec<_> = applied.iter().flat_map(of_entry).collect();
        expected.retain(|place| (found.from..=upto).contains(&place.revision));
        expected.reverse();
        if found.places != expected {
            print_line("wrong", format!("the index says {:?} for {expected:?}", found.places));
        }
    }
    Ok(())
}
