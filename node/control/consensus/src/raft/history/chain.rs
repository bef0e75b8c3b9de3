//! The proof that fetched entries are this node's history.

use openraft::EntryPayload;
use sandkeeper_control_log::raft_types::LogEntry;
use sandkeeper_statemachine::chain;

use crate::history::checkpoints::{Checkpoint, Checkpoints};
use crate::history::fold::{SourceError, revision_after};

/// Follows the digest chain from a position that a peer claims. If it ends in a digest of this node's own state, the
/// claimed digest and every effective entry are authentic, because the hash is collision resistant.
pub(super) struct Chain {
    at: Checkpoint,
    passed: Checkpoints,
}

impl Chain {
    /// Begins at a position.
    pub(super) fn new(start: Checkpoint) -> Self {
        let mut passed = Checkpoints::default();
        passed.keep(start);
        Self { at: start, passed }
    }

    /// The current position.
    pub(super) fn at(&self) -> Checkpoint {
        self.at
    }

    /// Takes the next entry.
    ///
    /// # Errors
    /// If the entry is out of order, or this version cannot read it.
    pub(super) fn take(&mut self, entry: &LogEntry) -> Result<(), SourceError> {
        let index = entry.log_id.index();
        if index != self.at.index {
            return Err(SourceError::Fault(format!(
                "received entry {index} where entry {} is expected",
                self.at.index
            )));
        }
        self.passed.pass(self.at);
        if let Some(revision) = revision_after(entry, self.at.revision)?
            && let EntryPayload::Normal(data) = &entry.payload
        {
            self.at.revision = revision;
            self.at.digest = chain(self.at.digest, data.bytes());
        }
        self.at.index += 1;
        Ok(())
    }

    /// The checkpoints along the chain, if it ends at `own`.
    ///
    /// # Errors
    /// Returns the position where it ends instead.
    pub(super) fn leads_to(self, own: Checkpoint) -> Result<Checkpoints, Checkpoint> {
        if self.at == own { Ok(self.passed) } else { Err(self.at) }
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_control_log::raft_types::{EntryData, LogId};
    use sandkeeper_statemachine::State;
    use test_lives::filler::filler;

    use super::*;

    fn entry(index: u64, term: u64, base: u64, decided: u64, count: usize) -> LogEntry {
        let data = EntryData::new(filler(base, decided, count));
        LogEntry { log_id: LogId::new(term.into(), index), payload: EntryPayload::Normal(data) }
    }

    /// Entries of which two are skipped, and the checkpoint after them.
    fn history() -> (Vec<LogEntry>, Checkpoint) {
        let blank = LogEntry { log_id: LogId::new(1.into(), 0), payload: EntryPayload::Blank };
        let entries = vec![
            blank,
            entry(1, 1, 0, 1, 2),
            entry(2, 1, 0, 1, 5),
            entry(3, 2, 2, 1, 5),
            entry(4, 2, 2, 2, 3),
        ];
        let mut state = State::new();
        for entry in &entries {
            if let EntryPayload::Normal(data) = &entry.payload {
                state.apply(&data.entry().unwrap(), entry.log_id.committed_leader_id().term);
            }
        }
        assert_eq!(state.revision(), 5);
        (entries, Checkpoint { index: 5, revision: 5, digest: state.history_digest() })
    }

    fn follow(start: Checkpoint, entries: &[LogEntry]) -> Chain {
        let mut chain = Chain::new(start);
        for entry in entries {
            chain.take(entry).unwrap();
        }
        chain
    }

    #[test]
    fn the_history_verifies_from_every_position() {
        let (entries, own) = history();
        assert_eq!(
            follow(Checkpoint::ORIGIN, &entries).leads_to(own).unwrap().to_vec(),
            [Checkpoint::ORIGIN]
        );
        for cut in 1..=entries.len() {
            let middle = follow(Checkpoint::ORIGIN, &entries[..cut]).at();
            assert!(follow(middle, &entries[cut..]).leads_to(own).is_ok(), "from {cut}");
        }
    }

    #[test]
    fn an_altered_history_fails_verification() {
        let (entries, own) = history();
        let mut changed = entries.clone();
        changed[1] = entry(1, 1, 0, 1, 3);
        assert!(follow(Checkpoint::ORIGIN, &changed).leads_to(own).is_err(), "an event more");
        let mut changed = entries.clone();
        changed[4] = entry(4, 3, 2, 3, 3);
        assert!(
            follow(Checkpoint::ORIGIN, &changed).leads_to(own).is_err(),
            "the same events of another term"
        );
        let start = follow(Checkpoint::ORIGIN, &entries[..2]).at();
        let forged = Checkpoint { digest: sandkeeper_statemachine::Digest([1; 32]), ..start };
        assert!(follow(forged, &entries[2..]).leads_to(own).is_err(), "another claimed start");
        assert!(follow(Checkpoint::ORIGIN, &entries[..4]).leads_to(own).is_err(), "a part of it");
        assert!(Chain::new(Checkpoint::ORIGIN).take(&entries[1]).is_err(), "gap in the log");
    }
}
