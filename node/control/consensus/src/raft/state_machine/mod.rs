//! The state machine that openraft drives. It applies committed entries to the [`Replica`]'s state, and notifies
//! watchers after each batch.
//!
//! An entry that cannot be decoded or applied means that this node's history is corrupt. The node stops and reports the
//! entry.
//!
//! Architecture invariant: the state lives in memory only. After a restart it is the newest snapshot and the
//! committed entries after it, which openraft applies again.

#[cfg(debug_assertions)]
mod corruption;
pub(super) mod folding;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use sandkeeper_async::try_blocking;
use sandkeeper_control_log::raft_types::{
    Applied, LogEntry, LogId, SnapshotMeta, StoredMembership, TypeConfig,
};
use sandkeeper_control_log::storage::log::LogReader;
use sandkeeper_control_log::storage::snapshot::{SnapshotFile, SnapshotStore};
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_statemachine::State;
use tokio::task::yield_now;

use self::folding::{Folding, decoded, position_before};
use super::fatal::PanicGuard;
use super::local_node::LocalNode;
use super::snapshots::{
    self, LoadedSnapshot, Snapshot, SnapshotBuilder, SnapshotHeader, SnapshotState, whole,
};
use crate::history::checkpoints::{Checkpoint, Checkpoints};
use crate::history::{AppliedEntry, FEED_BYTES, Recorder, digests_of};
use crate::replica::{Publisher, Replica, View};

/// The most entries applied before a notification. Bounds how long a proposer waits for other entries.
const BATCH_ENTRIES: usize = 64;
/// The task yields after folding for this long. Yielding after each entry would cost more than most entries do.
const PAUSE_AFTER: Duration = Duration::from_millis(1);
/// A longer entry, bytes, is applied to a copy: it would keep readers waiting for more than a few milliseconds.
const LONG_ENTRY_BYTES: usize = 256 * 1024;
/// The number of records that an entry changes under load. Updating the digest costs one hash per change, and
/// recomputing it costs one per sandbox.
const CHANGED_AT_ONCE: u64 = 64;

/// The Raft state machine.
pub struct StateMachine {
    local: Arc<LocalNode>,
    folding: Folding,
    /// Owns the state.
    publisher: Publisher,
    log: LogReader,
    store: SnapshotStore,
    folded_since_pause: Duration,
    _guard: PanicGuard,
}

/// A state machine, and the handles through which other components observe it.
pub(crate) struct OpenedMachine {
    pub(crate) machine: StateMachine,
    pub(crate) replica: Replica,
    pub(crate) recorder: Recorder,
    pub(crate) snapshots: SnapshotState,
}

impl StateMachine {
    /// An empty one; openraft then gives it the newest snapshot and the committed log. Reads and verifies the newest
    /// snapshot: blocks for as long as that takes.
    ///
    /// # Errors
    /// If there are snapshots and none of them can be used.
    pub(crate) fn open(
        local: Arc<LocalNode>,
        store: SnapshotStore,
        log: LogReader,
    ) -> io::Result<OpenedMachine> {
        let snapshots = SnapshotState::default();
        if let Some(file) = store.open_newest(|before| log.follows(before.map(|id| id.index)))? {
            snapshots.set_newest(SnapshotHeader::read(&file)?.meta, file);
        }
        let (publisher, replica) = Publisher::new();
        let recorder = Recorder::new(FEED_BYTES);
        let folding = Folding::new(recorder.clone(), snapshots.clone())?;
        let machine = Self {
            _guard: local.fatal.on_panic("the state machine"),
            local,
            folding,
            publisher,
            log,
            store,
            folded_since_pause: Duration::ZERO,
        };
        Ok(OpenedMachine { machine, replica, recorder, snapshots })
    }

    /// Begins with the newest snapshot, if there is one. Nobody reads the state until [`Self::publish`].
    pub(super) async fn begin(&mut self) -> io::Result<()> {
        if let Some(newest) = self.folding.snapshots.newest() {
            return self.install(&newest.meta, newest.snapshot, snapshots::read_bare).await;
        }
        self.publisher.change(|view| view.state = State::new().bare());
        Ok(())
    }

    /// Prepares to replay `entries` entries without watchers. If they are many, the digest is recomputed at the end,
    /// with the indexes.
    pub(super) fn prepare_replay(&mut self, entries: u64) {
        self.publisher.change(|view| {
            if entries.saturating_mul(CHANGED_AT_ONCE) > view.state.sandbox_count() as u64 {
                view.state = std::mem::take(&mut view.state).bare();
            }
        });
    }

    /// Publishes the state. Blocks for one pass over all records.
    pub(super) fn publish(self) -> io::Result<Self> {
        self.publisher.change(|view| {
            view.state = whole(std::mem::take(&mut view.state)).map_err(|error| {
                let text = format!("the log yields an inconsistent state: {error}");
                io::Error::new(io::ErrorKind::InvalidData, text)
            })?;
            Ok::<_, io::Error>(())
        })?;
        self.notify(&mut Vec::new())?;
        Ok(self)
    }

    /// The last log entry that is in the state.
    pub(super) fn applied(&self) -> Option<LogId> {
        self.publisher.view().applied
    }

    /// Applies an entry in place, which blocks readers. Giving them a copy would cost more, because copy-on-write
    /// clones a tree node per changed record. Only during a long entry do they get the previous state.
    fn apply_one(&mut self, entry: LogEntry) -> io::Result<Applied> {
        let entry = decoded(entry);
        let is_long =
            matches!(&entry.payload, EntryPayload::Normal(data) if data.bytes().len() > LONG_ENTRY_BYTES);
        let apply = |view: &mut View| {
            let folded = self.folding.fold(view, entry)?;
            if let Some(applied) = folded.history {
                self.folding.recorder.applied(applied, digests_of(&view.state));
            }
            Ok(folded.result)
        };
        if !is_long {
            return self.publisher.change(apply);
        }
        let mut view = View::clone(&self.publisher.view());
        let response = apply(&mut view)?;
        self.publisher.publish(view);
        Ok(response)
    }

    /// Applies entries that nobody watches. Returns those that are part of the history.
    pub(super) fn fold_all(&mut self, entries: Vec<LogEntry>) -> io::Result<Vec<AppliedEntry>> {
        self.publisher.change(|view| {
            let folded = entries.into_iter().map(|entry| Ok(self.folding.fold(view, entry)?.history));
            folded.filter_map(Result::transpose).collect()
        })
    }

    /// The cluster's id is in its first event. A node that knows another one has the wrong data directory.
    fn learn_cluster_id(&self) -> io::Result<()> {
        let Some(cluster) = self.publisher.view().state.cluster() else { return Ok(()) };
        if self.local.cluster_id().is_none() {
            tracing::info!(cluster_id = %cluster.id, "learned the cluster id");
        }
        match self.local.learn_cluster_id(&cluster.id.to_string()) {
            Ok(_) => Ok(()),
            Err(other) => Err(io::Error::new(io::ErrorKind::InvalidData, other)),
        }
    }

    /// Notifies watchers, then responds to the proposers of the applied entries.
    fn notify(&self, responses: &mut Vec<(ApplyResponder<TypeConfig>, Applied)>) -> io::Result<()> {
        self.learn_cluster_id()?;
        self.publisher.announce();
        for (responder, applied) in responses.drain(..) {
            responder.send(applied);
        }
        Ok(())
    }

    /// Takes the state of a snapshot, as `read` gives it.
    async fn install(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
        read: fn(&SnapshotFile) -> io::Result<LoadedSnapshot>,
    ) -> io::Result<()> {
        let file = snapshot.clone();
        let LoadedSnapshot { header, state } =
            try_blocking(move || read(&file)).await.map_err(io::Error::other)??;
        let last =
            header.meta.last_log_id.ok_or_else(|| io::Error::other("the snapshot covers no log entry"))?;
        if header.meta != *meta {
            let text = format!("the snapshot contains {}, but was announced as {meta}", header.meta);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        // The snapshot's checkpoints are positions in the log before it, so they are useless to a node without that log.
        let kept = if self.has_logged(last).await {
            let mut kept = Checkpoints::restore(header.checkpoints).map_err(|at| {
                io::Error::other(format!("the snapshot's checkpoint {at:?} is out of order"))
            })?;
            kept.extend_back(self.log.history_start().and_then(Checkpoint::from_start).as_slice());
            kept
        } else {
            Checkpoints::default()
        };
        let next = position_before(last.index() + 1, &state);
        self.folding.recorder.restart(kept, next);
        self.publisher.publish(View { state, applied: Some(last), membership: header.meta.last_membership });
        self.folding.snapshots.set_newest(meta.clone(), snapshot);
        self.folding.snapshots.restart_count();
        mark(Mark::SnapshotLoaded);
        tracing::info!(
            revision = header.revision,
            log_index = last.index(),
            "loaded the state from a snapshot"
        );
        self.learn_cluster_id()
    }

    /// Whether this node's log holds the entry that a snapshot ends with, and so the history before it.
    async fn has_logged(&self, last: LogId) -> bool {
        let entries = self.log.entries_from(last.index(), 1).await;
        entries.is_ok_and(|entries| entries.first().is_some_and(|entry| entry.log_id == last))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let view = self.publisher.view();
        Ok((view.applied, view.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        // Take whatever is ready. A partial batch does not wait for more.
        let mut batches = entries.ready_chunks(BATCH_ENTRIES);
        let mut responses = Vec::new();
        while let Some(batch) = batches.next().await {
            for item in batch {
                let (entry, responder) = item?;
                let began = Instant::now();
                let applied = self.apply_one(entry)?;
                self.folded_since_pause += began.elapsed();
                responses.extend(responder.map(|responder| (responder, applied)));
                // An entry can hold thousands of events. Yield, because Raft's heartbeats may share this thread.
                if self.folded_since_pause >= PAUSE_AFTER {
                    self.folded_since_pause = Duration::ZERO;
                    yield_now().await;
                }
            }
            self.notify(&mut responses)?;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if self.folding.snapshots.is_building() && !force {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let checkpoints = self.folding.recorder.checkpoints();
        let view = View::clone(&self.publisher.view());
        SnapshotBuilder::new(view, checkpoints, self.store.clone(), self.folding.snapshots.clone())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        self.install(meta, snapshot, snapshots::read).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.folding.snapshots.newest())
    }
}
