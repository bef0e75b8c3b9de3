//! Walks the log from its start. Checks that no entry is missing, that terms never decrease, and that the digests and
//! states match the snapshots.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use openraft::EntryPayload;
use sandkeeper_control_consensus::history::checkpoints::Checkpoint;
use sandkeeper_control_consensus::history::digests_of;
use sandkeeper_control_consensus::history::fold::revision_after;
use sandkeeper_control_consensus::raft::snapshots;
use sandkeeper_control_log::raft_types::{LogEntry, LogId};
use sandkeeper_control_log::storage::describe;
use sandkeeper_control_log::storage::log::check::Recorded;
use sandkeeper_control_log::storage::snapshot::{SnapshotFile, SnapshotId};
use sandkeeper_statemachine::{Digest, chain};

use super::SoundSnapshot;
use crate::inspect::fold::Folded;

pub(super) struct Walk {
    begins: Option<u64>,
    /// The last entry that is recorded as durable.
    durable_index: Option<u64>,
    durable_term: Option<u64>,
    committed: Option<u64>,
    /// The index that comes next; `None` where that is not known.
    next: Option<u64>,
    first: Option<u64>,
    last: Option<LogId>,
    /// How many entries were read.
    pub(super) count: u64,
    /// Where the chain of digests is, as far as it could be followed.
    chain: Option<Checkpoint>,
    /// The state at `next`, as far as it could be folded.
    state: Option<Folded>,
    snapshots: VecDeque<SoundSnapshot>,
    checkpoints: BTreeMap<u64, Checkpoint>,
}

impl Walk {
    pub(super) fn new(recorded: &Recorded, snapshots: Vec<SoundSnapshot>) -> Self {
        let purged = recorded.purged.map(|id| id.index());
        let begins = recorded.history.map(|start| start.index).or(purged.map(|purged| purged + 1));
        let newest = snapshots.last().map(|snapshot| snapshot.id.index);
        let mut chain = None;
        let mut state = None;
        // A log that begins later has no state until the walk reaches a snapshot.
        if begins.unwrap_or(0) == 0 {
            chain = Some(Checkpoint::ORIGIN);
            state = Some(Folded::empty());
        } else if let Some((index, (revision, digest))) =
            recorded.history.and_then(|start| Some((start.index, start.before?)))
        {
            chain = Some(Checkpoint { index, revision, digest: Digest(digest) });
        }
        let positions = snapshots.iter().flat_map(|snapshot| &snapshot.header.checkpoints);
        Self {
            begins,
            durable_index: recorded.durable.map(|(index, _)| index),
            durable_term: None,
            committed: recorded.committed.map(|id| id.index()).max(purged).max(newest),
            next: None,
            first: None,
            last: None,
            count: 0,
            chain,
            state,
            checkpoints: positions.map(|position| (position.index, *position)).collect(),
            snapshots: snapshots.into(),
        }
    }

    /// The index from which on the log is kept, if that is recorded.
    pub(super) fn begins(&self) -> Option<u64> {
        self.begins
    }

    pub(super) fn was_durable(&self, index: u64) -> bool {
        self.durable_index.is_some_and(|durable| durable >= index)
    }

    /// The term of the last durable entry, if it was read.
    pub(super) fn durable_term(&self) -> Option<u64> {
        self.durable_term
    }

    pub(super) fn last_term(&self) -> u64 {
        self.last.map_or(0, term_of)
    }

    /// The first entry that was read.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.first
    }

    /// The last entry that was read.
    pub(super) fn last_index(&self) -> Option<u64> {
        self.last.map(|id| id.index())
    }

    pub(super) fn committed(&self) -> Option<u64> {
        self.committed
    }

    /// The database that begins with `first` comes next.
    pub(super) fn begin_database(&mut self, first: u64, problems: &mut Vec<String>) {
        if let Some(next) = self.next.filter(|next| *next != first) {
            problems.push(format!(
                "gap in the log: expected entry {next}, but this database begins with {first}"
            ));
            self.lose_position();
        }
        self.next = Some(first);
    }

    /// Called after a read error, when the next index is unknown.
    pub(super) fn lose_position(&mut self) {
        self.next = None;
        self.chain = None;
        self.state = None;
    }

    pub(super) fn visit(&mut self, entry: &LogEntry, problems: &mut Vec<String>) {
        let index = entry.log_id.index();
        let term = term_of(entry.log_id);
        if let Some(next) = self.next.filter(|next| *next != index) {
            problems.push(format!("key {index}: gap in the log: expected entry {next}"));
            self.lose_position();
        }
        if let Some(last) = self.last.filter(|last| term_of(*last) > term) {
            let before = term_of(last);
            problems.push(format!(
                "key {index}: the entry has term {term}, but the previous entry has term {before}"
            ));
        }
        if self.durable_index == Some(index) {
            self.durable_term = Some(term);
        }
        self.first.get_or_insert(index);
        self.last = Some(entry.log_id);
        self.next = Some(index + 1);
        self.count += 1;
        if let EntryPayload::Normal(data) = &entry.payload
            && let Err(error) = data.entry()
        {
            problems.push(format!("key {index}: {}", describe(&error)));
            self.lose_position();
            return;
        }
        // An entry that is not known to be committed may still be replaced.
        if self.committed.is_some_and(|committed| index <= committed) {
            self.follow(entry, problems);
            self.compare(index, problems);
        }
    }

    fn follow(&mut self, entry: &LogEntry, problems: &mut Vec<String>) {
        let index = entry.log_id.index();
        if let Some(at) = self.chain.as_mut().filter(|at| at.index == index) {
            if let Some(claimed) = self.checkpoints.get(&index).filter(|claimed| *claimed != at) {
                let digest = at.digest;
                let named = claimed.digest;
                problems.push(format!(
                    "key {index}: the history digest before this entry is {digest}, but a snapshot records {named}"
                ));
            }
            if let Ok(Some(revision)) = revision_after(entry, at.revision)
                && let EntryPayload::Normal(data) = &entry.payload
            {
                at.revision = revision;
                at.digest = chain(at.digest, data.bytes());
            }
            at.index += 1;
        }
        if let Some(state) = self.state.as_mut().filter(|state| state.next_index() == index)
            && let Err(error) = state.apply(entry, None)
        {
            problems.push(error.to_string());
            self.state = None;
        }
    }

    /// Compares the digests with those of the snapshot that ends here, or else restarts from that snapshot.
    fn compare(&mut self, index: u64, problems: &mut Vec<String>) {
        while self.snapshots.front().is_some_and(|snapshot| snapshot.id.index < index) {
            self.snapshots.pop_front();
        }
        let Some(snapshot) = self.snapshots.pop_front_if(|snapshot| snapshot.id.index == index) else {
            return;
        };
        let digests = snapshot.header.digests();
        let name = snapshot.path.display().to_string();
        if self.last.map(SnapshotId::from) != Some(snapshot.id) {
            problems.push(format!("key {index}: this entry differs from the last entry of {name}"));
        }
        let here = self.chain.filter(|at| at.index == index + 1);
        if let Some(at) = here.filter(|at| (at.revision, at.digest) != (digests.revision, digests.history)) {
            let what = format!(
                "the history up to this entry yields revision {} and digest {}",
                at.revision, at.digest
            );
            problems.push(format!(
                "key {index}: {what}; {name} records {} and {}",
                digests.revision, digests.history
            ));
        }
        match self.state.as_ref().filter(|state| state.next_index() == index + 1) {
            Some(state) if digests_of(&state.state) == digests => {}
            Some(_) => problems.push(format!("key {index}: the state after this entry differs from {name}")),
            None => self.begin_at(&snapshot),
        }
        if here.is_none() {
            let revision = digests.revision;
            let digest = digests.history;
            self.chain = Some(Checkpoint { index: index + 1, revision, digest });
        }
    }

    fn begin_at(&mut self, snapshot: &SoundSnapshot) {
        // It was just verified. If it fails to load now, the report shows that the state could not be followed.
        let loaded = SnapshotFile::open(&snapshot.path).ok().and_then(|file| snapshots::read(&file).ok());
        self.state = loaded.map(Folded::from_snapshot);
    }

    /// The snapshots that end within the log, and that could not be compared with it.
    pub(super) fn unmatched_snapshots(&self) -> impl Iterator<Item = &Path> {
        let is_inside = |snapshot: &&SoundSnapshot| {
            self.first.is_some_and(|first| first <= snapshot.id.index)
                && self.last_index() >= Some(snapshot.id.index)
        };
        self.snapshots.iter().filter(is_inside).map(|snapshot| snapshot.path.as_path())
    }

    /// The revision and history digest at the end of the committed log, if the chain was followed that far.
    pub(super) fn final_checkpoint(&self) -> Option<Checkpoint> {
        self.chain.filter(|at| at.index == self.committed_end())
    }

    /// The digest of the state at the end of the committed log, if it was folded that far.
    pub(super) fn final_state_digest(&self) -> Option<Digest> {
        let folded = self.state.as_ref().filter(|folded| folded.next_index() == self.committed_end())?;
        Some(folded.state.state_digest())
    }

    /// The index after the last committed entry that was read.
    fn committed_end(&self) -> u64 {
        self.committed.min(self.last_index()).map_or(0, |last| last + 1)
    }
}

fn term_of(id: LogId) -> u64 {
    id.committed_leader_id().term
}
