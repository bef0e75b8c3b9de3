//! Walks the log from its start. Checks that no entry is missing, that terms never decrease, and that the digests and
//! states match the snapshots.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use openraft::EntryPayload;
use sandkeeper_control_consensus::history::checkpoints::Checkpoint;
use sandkeeper_control_consensus::history::digests_of;
use sandkeeper_control_consensus::history::fold::revision_after;
use sandkeeper_control_consensus::raft::snapshots::load;
use sandkeeper_control_log::raft_types::{LogEntry, LogId, StoredMembership};
use sandkeeper_control_log::storage::describe;
use sandkeeper_control_log::storage::log::check::Recorded;
use sandkeeper_control_log::storage::snapshot::{SnapshotFile, SnapshotId};
use sandkeeper_statemachine::{Digest, Revision, State, chain};

use super::SoundSnapshot;
use crate::inspect::fold::Folded;

pub(super) struct Walk {
    begins: Option<u64>,
    durable: Option<(u64, Option<u64>)>,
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
        if begins.unwrap_or(0) == 0 {
            chain = Some(Checkpoint::ORIGIN);
            let empty = (State::new(), StoredMembership::default());
            state = Some(Folded { state: empty.0, applied: None, membership: empty.1, whole: true });
        } else if let Some((index, (revision, digest))) =
            recorded.history.and_then(|start| Some((start.index, start.before?)))
        {
            chain = Some(Checkpoint { index, revision, digest: Digest(digest) });
        }
        let positions = snapshots.iter().flat_map(|snapshot| &snapshot.header.checkpoints);
        Self {
            begins,
            durable: recorded.durable,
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
        self.durable.is_some_and(|(durable, _)| durable >= index)
    }

    /// The term of the last durable entry, if it was read.
    pub(super) fn durable_term(&self) -> Option<u64> {
        self.durable_term
    }

    pub(super) fn last_term(&self) -> u64 {
        self.last.map_or(0, term_of)
    }

    /// The first and the last entry that was read.
    pub(super) fn entries(&self) -> Option<(u64, u64)> {
        self.first.zip(self.last.map(|id| id.index()))
    }

    pub(super) fn committed(&self) -> Option<u64> {
        self.committed
    }

    /// The database that begins with `first` comes next.
    pub(super) fn begin_database(&mut self, first: u64, wrong: &mut Vec<String>) {
        if let Some(next) = self.next.filter(|next| *next != first) {
            wrong.push(format!(
                "gap in the log: expected entry {next}, but this database begins with {first}"
            ));
            self.lose();
        }
        self.next = Some(first);
    }

    /// Called after a read error, when the next index is unknown.
    pub(super) fn lose(&mut self) {
        self.next = None;
        self.chain = None;
        self.state = None;
    }

    pub(super) fn take(&mut self, entry: &LogEntry, wrong: &mut Vec<String>) {
        let index = entry.log_id.index();
        let term = term_of(entry.log_id);
        if let Some(next) = self.next.filter(|next| *next != index) {
            wrong.push(format!("key {index}: gap in the log: expected entry {next}"));
            self.lose();
        }
        if let Some(last) = self.last.filter(|last| term_of(*last) > term) {
            let before = term_of(last);
            wrong.push(format!(
                "key {index}: the entry has term {term}, but the previous entry has term {before}"
            ));
        }
        if self.durable.is_some_and(|(durable, _)| durable == index) {
            self.durable_term = Some(term);
        }
        self.first.get_or_insert(index);
        self.last = Some(entry.log_id);
        self.next = Some(index + 1);
        self.count += 1;
        if let EntryPayload::Normal(data) = &entry.payload
            && let Err(error) = data.entry()
        {
            wrong.push(format!("key {index}: {}", describe(&error)));
            return self.lose();
        }
        // An entry that is not known to be committed may still be replaced.
        if self.committed.is_some_and(|committed| index <= committed) {
            self.follow(entry, wrong);
            self.compare(index, wrong);
        }
    }

    fn follow(&mut self, entry: &LogEntry, wrong: &mut Vec<String>) {
        let index = entry.log_id.index();
        if let Some(at) = self.chain.as_mut().filter(|at| at.index == index) {
            if let Some(claimed) = self.checkpoints.get(&index).filter(|claimed| *claimed != at) {
                let digest = at.digest;
                let named = claimed.digest;
                wrong.push(format!(
                    "key {index}: the history digest before this entry is {digest}, but a snapshot records {named}"
                ));
            }
            if let (Ok(Some(revision)), EntryPayload::Normal(data)) =
                (revision_after(entry, at.revision), &entry.payload)
            {
                at.revision = revision;
                at.digest = chain(at.digest, data.bytes());
            }
            at.index += 1;
        }
        if let Some(state) = self.state.as_mut().filter(|state| state.next_index() == index)
            && let Err(error) = state.take(entry, None)
        {
            wrong.push(error.to_string());
            self.state = None;
        }
    }

    /// Compares the digests with those of the snapshot that ends here, or else restarts from that snapshot.
    fn compare(&mut self, index: u64, wrong: &mut Vec<String>) {
        while self.snapshots.front().is_some_and(|snapshot| snapshot.id.index < index) {
            self.snapshots.pop_front();
        }
        let Some(snapshot) = self.snapshots.pop_front_if(|snapshot| snapshot.id.index == index) else {
            return;
        };
        let digests = snapshot.header.digests();
        let name = snapshot.path.display().to_string();
        if self.last.map(SnapshotId::from) != Some(snapshot.id) {
            wrong.push(format!("key {index}: this entry differs from the last entry of {name}"));
        }
        let here = self.chain.filter(|at| at.index == index + 1);
        if let Some(at) = here.filter(|at| (at.revision, at.digest) != (digests.revision, digests.history)) {
            let what = format!(
                "the history up to this entry yields revision {} and digest {}",
                at.revision, at.digest
            );
            wrong.push(format!(
                "key {index}: {what}; {name} records {} and {}",
                digests.revision, digests.history
            ));
        }
        match self.state.as_ref().filter(|state| state.next_index() == index + 1) {
            Some(state) if digests_of(&state.state) == digests => {}
            Some(_) => wrong.push(format!("key {index}: the state after this entry differs from {name}")),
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
        let loaded = SnapshotFile::open(&snapshot.path).ok().and_then(|file| load(&file).ok());
        self.state = loaded.map(|(header, state)| {
            let applied = header.meta.last_log_id;
            let membership = header.meta.last_membership;
            Folded { state, applied, membership, whole: true }
        });
    }

    /// What could not be compared with the log.
    pub(super) fn leftovers(&self) -> Vec<(PathBuf, String)> {
        let end = self.last.map(|id| id.index());
        let inside = |snapshot: &&SoundSnapshot| {
            self.first.is_some_and(|first| first <= snapshot.id.index) && end >= Some(snapshot.id.index)
        };
        let skipped = self.snapshots.iter().filter(inside);
        skipped
            .map(|snapshot| (snapshot.path.clone(), "the snapshot's last entry is not in the log".to_owned()))
            .collect()
    }

    /// Revision and history digest at the end of the committed log, and the digest of the state there.
    pub(super) fn ended(&self) -> (Option<(Revision, Digest)>, Option<Digest>) {
        let end = self.committed.min(self.last.map(|id| id.index())).map_or(0, |end| end + 1);
        let chain = self.chain.filter(|at| at.index == end).map(|at| (at.revision, at.digest));
        let state = self.state.as_ref().filter(|state| state.next_index() == end);
        (chain, state.map(|state| state.state.state_digest()))
    }
}

fn term_of(id: LogId) -> u64 {
    id.committed_leader_id().term
}
