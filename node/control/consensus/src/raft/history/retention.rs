//! The task that enforces history retention: it trims what is too old, and fetches from peers what is missing.
//!
//! This node's own settings apply. It keeps `history.retain_entries` entries before its newest snapshot, limited by
//! `history.retain_bytes` and a quarter of the disk; the log database in which the snapshot ends is always kept. A node that
//! retains less than its peers fetches only that much. A node that retains more keeps asking until the missing entries have aged
//! out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use sandkeeper_control_log::raft_types::{NodeId, TypeConfig};
use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::log::LogStore;
use sandkeeper_control_log::storage::space::DiskSpace;
use sandkeeper_failpoints::{Mark, mark};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::elsewhere::OtherNodes;
use super::fetch::{Fetch, FetchError, Verified, discard};
use super::progress::Progress;
use crate::history::{History, Recorder};
use crate::raft::snapshots::SnapshotState;
use crate::raft::state_machine::StateMachine;

/// The polling interval. Each check is a few comparisons.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a failed or empty fetch is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Trims and fetches history.
pub(in crate::raft) struct RetentionTask {
    pub(in crate::raft) log: LogStore,
    pub(in crate::raft) history: History,
    pub(in crate::raft) recorder: Recorder,
    pub(in crate::raft) snapshots: SnapshotState,
    pub(in crate::raft) others: Arc<OtherNodes>,
    pub(in crate::raft) raft: Raft<TypeConfig, StateMachine>,
    pub(in crate::raft) retain_entries: u64,
    pub(in crate::raft) retain_bytes: u64,
    pub(in crate::raft) space: DiskSpace,
    pub(in crate::raft) progress: Arc<Progress>,
}

/// The state that is kept between attempts to fetch history from peers.
#[derive(Default)]
struct Peers {
    /// Peers that sent entries which are not this node's history.
    distrusted: BTreeSet<NodeId>,
    /// Every peer reported that it has nothing before this log index.
    nobody_has_before: Option<u64>,
    /// The spare bytes required for another attempt, after the last one ran out of disk space.
    needed_bytes: u64,
    /// Checkpoints of fetched history may not be in a snapshot yet. Only snapshots preserve them across a restart.
    unsaved: bool,
}

impl RetentionTask {
    /// Runs until `cancel`.
    ///
    /// # Errors
    /// If this node's disk fails.
    pub(in crate::raft) async fn run(self, cancel: CancellationToken) -> Result<(), StorageError> {
        let work = async {
            let mut peers = Peers::default();
            let mut next_attempt = Instant::now();
            loop {
                self.trim().await?;
                // A failed snapshot stops the node, and one in progress lacks the new checkpoints.
                let may_save =
                    || !self.snapshots.is_building() && self.snapshots.check_disk_space(&self.space).is_ok();
                if peers.unsaved && may_save() {
                    // An error means that Raft has stopped, which is noticed elsewhere.
                    let _ = self.raft.trigger().snapshot().await;
                    peers.unsaved = false;
                }
                // One at a time: each takes a tenth of a second of a CPU.
                self.log.reader().find_places().await?;
                if Instant::now() >= next_attempt && self.fetch(&mut peers).await? {
                    next_attempt = Instant::now() + RETRY_DELAY;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        // The log is closed after this task has ended.
        cancel.run_until_cancelled(work).await.unwrap_or(Ok(()))
    }

    /// How much history may take on the disk.
    fn max_bytes(&self) -> u64 {
        self.retain_bytes.min(self.space.for_history())
    }

    /// The first log index that is to be kept.
    async fn first_to_keep(&self) -> Result<Option<u64>, StorageError> {
        let Some(snapshot) = self.snapshots.newest().and_then(|newest| newest.meta.last_log_id) else {
            return Ok(None);
        };
        let by_entries = (snapshot.index() + 1).saturating_sub(self.retain_entries);
        let by_bytes = self.log.reader().first_within(self.max_bytes(), snapshot.index()).await?;
        Ok(Some(by_entries.max(by_bytes.unwrap_or(0))))
    }

    /// Drops entries beyond the retention, up to a checkpoint, so that all later revisions can still be found.
    async fn trim(&self) -> Result<(), StorageError> {
        let Some(wanted) = self.first_to_keep().await? else { return Ok(()) };
        let position = self.history.position_for(wanted).filter(|position| position.index <= wanted);
        let reader = self.log.reader();
        let Some(position) = position.filter(|position| position.index > reader.first_index()) else {
            return Ok(());
        };
        if position.index > reader.first_raft_index() {
            // Raft retains a fixed number of entries, whatever their size. The next check sees the purge. An error means that
            // Raft has stopped, which is handled elsewhere.
            let _ = self.raft.trigger().purge_log(position.index - 1).await;
        }
        self.log.trim_history(position.to_start()).await
    }

    /// Fetches the entries that an installed snapshot skipped. Returns false if there is nothing to fetch.
    async fn fetch(&self, peers: &mut Peers) -> Result<bool, StorageError> {
        let start = self.log.reader().history_start().filter(|start| start.before.is_none());
        let wanted = if start.is_some() { self.first_to_keep().await? } else { None };
        let Some((start, wanted)) = start.zip(wanted) else {
            self.progress.set_missing(0);
            return Ok(false);
        };
        // Until the snapshot is installed, there is no state to verify against.
        let Some(own) = self.history.position_at_or_after(start.index) else { return Ok(false) };
        if peers.nobody_has_before != Some(start.index) {
            self.progress.set_missing(start.index.saturating_sub(wanted));
        }
        let to_spare = self.space.to_spare();
        if wanted >= start.index || to_spare <= peers.needed_bytes {
            return Ok(false);
        }
        let fetch = Fetch {
            others: &self.others,
            log: &self.log,
            progress: &self.progress,
            distrusted: &peers.distrusted,
            wanted,
            max_bytes: self.max_bytes(),
            space: &self.space,
            end: start.index,
            own,
        };
        match fetch.run().await {
            Ok(Verified { log: fetched, checkpoints: positions }) => {
                let from = positions.oldest().map_or(0, |position| position.revision + 1);
                match self.log.adopt(fetched).await? {
                    None => {
                        self.recorder.extend_back(&positions.to_vec());
                        peers.unsaved = true;
                        self.progress.set_missing(0);
                        mark(Mark::HistoryFetched);
                        tracing::info!(oldest_revision = from, "verified and stored the history from peers");
                    }
                    Some(late) => discard(late).await,
                }
            }
            Err(FetchError::NobodyHasMore { certain }) => {
                peers.distrusted.clear();
                if certain {
                    // This is normal after a restore from a backup. Retry later, because there may be new members.
                    peers.nobody_has_before = Some(start.index);
                    self.progress.set_missing(0);
                }
            }
            Err(FetchError::DiskFull) => {
                mark(Mark::HistoryPostponed);
                tracing::warn!(
                    "not enough disk space for the history that peers have; it will be fetched when there is more \
                     space"
                );
                // Something else may have filled the disk, so never require more than the retention limit.
                peers.needed_bytes = to_spare.saturating_mul(2).min(self.max_bytes());
            }
            Err(FetchError::Peers { why, distrusted: unfit }) => {
                if !unfit.is_empty() {
                    self.progress.rejected();
                }
                tracing::warn!(%why, "cannot fetch history; trying another peer");
                peers.distrusted.extend(unfit);
            }
            Err(FetchError::Fault(fault)) => return Err(fault),
        }
        Ok(true)
    }
}
