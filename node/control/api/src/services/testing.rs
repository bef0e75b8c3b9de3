//! The test world as the API sees it: with wire requests and a history.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sandkeeper_control_consensus::history::checkpoints::{Checkpoint, Checkpoints};
use sandkeeper_control_consensus::history::fold::{LogSource, SourceError};
use sandkeeper_control_consensus::history::{AppliedEntry, Digests, History, Recorder};
use sandkeeper_control_consensus::replica::{Publisher, View};
use sandkeeper_control_log::raft_types::{LogEntry, StoredMembership};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Actor, Digest, RequestKey, Revision, SandboxId};
use test_lives::world::World;

use super::convert::Retention;
use super::convert::sandbox::create;

pub(crate) const RETENTION: Retention =
    Retention { caller: Duration::from_mins(10), server: Duration::from_mins(1) };

/// A log with no entries beyond those in memory.
struct NoLog;

impl LogSource for NoLog {
    fn entries_from(&self, _: u64, _: usize) -> BoxFuture<'_, Result<Vec<LogEntry>, SourceError>> {
        Box::pin(std::future::ready(Err(SourceError::Purged)))
    }

    fn first_index(&self) -> u64 {
        u64::MAX
    }
}

pub(crate) trait WorldExt {
    fn create(&mut self, wire: v1::CreateSandboxRequest) -> (SandboxId, RequestKey);
    fn applied(&self) -> Vec<AppliedEntry>;
    /// The history, all of it in memory from revision `from` on. It lives as long as the publisher.
    fn history(&self, from: Revision) -> (History, Publisher, Recorder);
    fn publish(&self, publisher: &Publisher);
}

impl WorldExt for World {
    fn create(&mut self, wire: v1::CreateSandboxRequest) -> (SandboxId, RequestKey) {
        self.run_create(&create::create(wire, Actor::Client("test".into()), &RETENTION).unwrap())
    }

    fn applied(&self) -> Vec<AppliedEntry> {
        (0..)
            .zip(&self.entries)
            .map(|(index, entry)| AppliedEntry::new(1, index, Arc::clone(entry)))
            .collect()
    }

    fn history(&self, from: Revision) -> (History, Publisher, Recorder) {
        let (publisher, replica) = Publisher::new();
        let recorder = Recorder::new(usize::MAX);
        let history = History::new(recorder.clone(), replica, Arc::new(NoLog));
        recorder.restart(
            Checkpoints::default(),
            Checkpoint { index: u64::MAX, revision: from - 1, ..Checkpoint::ORIGIN },
        );
        for applied in self.applied().iter().filter(|applied| applied.first_revision >= from) {
            let revision = applied.last_revision();
            let digests = Digests { revision, history: Digest::default(), state: Digest::default() };
            recorder.applied(applied.clone(), digests);
        }
        self.publish(&publisher);
        (history, publisher, recorder)
    }

    fn publish(&self, publisher: &Publisher) {
        let membership = StoredMembership::default();
        publisher.publish(View { state: self.state.clone(), applied: None, membership });
    }
}
