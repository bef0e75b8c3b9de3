//! Fetches history from peers. If one fails, the fetch resumes from another.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_async::try_blocking;
use sandkeeper_control_log::raft_types::{LogEntry, Member, NodeId};
use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::log::{FetchedLog, LogStore};
use sandkeeper_control_log::storage::space::DiskSpace;
use sandkeeper_proto::internal::{HistoryEntriesRequest, HistoryStartRequest, HistoryStartResponse};
use sandkeeper_statemachine::{DIGEST_FORM, Digest};
use tokio::time::{Instant, sleep, sleep_until};

use super::chain::Chain;
use super::elsewhere::OtherNodes;
use super::progress::Progress;
use crate::history::checkpoints::{Checkpoint, Checkpoints};
use crate::history::fold::SourceError;
use crate::raft::codec;
use crate::raft::peers::call_within;

/// The timeout for a peer's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The rate limit: a few percent of disk and network bandwidth, so that Raft is not affected. A million small entries
/// take half a minute.
const BYTES_PER_SECOND: u64 = 16 << 20;
/// The attempt ends after this many rounds in which every peer failed. The next one starts over.
const ROUNDS: u32 = 5;
/// Pause after every peer has failed.
const ROUND_PAUSE: Duration = Duration::from_secs(1);
/// How often progress is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// Why nothing was fetched.
#[derive(Debug)]
pub(super) enum FetchError {
    /// No peer has more than this node, of those that responded.
    NobodyHasMore {
        /// Every peer responded.
        certain: bool,
    },
    /// The peers failed, or sent entries that are not this node's history.
    Peers { why: String, distrusted: BTreeSet<NodeId> },
    /// This node's disk is nearly full.
    DiskFull,
    /// This node's disk failed.
    Fault(StorageError),
}

impl From<StorageError> for FetchError {
    fn from(fault: StorageError) -> Self {
        Self::Fault(fault)
    }
}

fn peer_error(why: impl Into<String>) -> FetchError {
    FetchError::Peers { why: why.into(), distrusted: BTreeSet::new() }
}

/// One attempt.
pub(super) struct Fetch<'a> {
    pub(super) others: &'a OtherNodes,
    pub(super) log: &'a LogStore,
    pub(super) progress: &'a Progress,
    /// Peers whose history failed verification.
    pub(super) distrusted: &'a BTreeSet<NodeId>,
    /// The first index that is wanted.
    pub(super) wanted: u64,
    /// The most bytes to fetch, as measured on the peer's disk.
    pub(super) max_bytes: u64,
    pub(super) space: &'a DiskSpace,
    /// The index that this node's history begins with.
    pub(super) end: u64,
    /// A position of this node's own state, at or after `end`.
    pub(super) own: Checkpoint,
}

/// Fetched entries whose digest chain ends in this node's state.
pub(super) struct Verified {
    pub(super) log: FetchedLog,
    pub(super) checkpoints: Checkpoints,
}

/// Entries on the disk, and the chain over them.
struct Collected {
    log: FetchedLog,
    chain: Chain,
}

impl Fetch<'_> {
    /// Fetches and verifies history. The result takes effect only when it is adopted.
    pub(super) async fn run(&self) -> Result<Verified, FetchError> {
        let (sources, certain) = self.sources().await;
        let Some(start) = sources.first().map(|source| source.start) else {
            return Err(FetchError::NobodyHasMore { certain });
        };
        tracing::info!(
            from = start.index,
            to = self.end - 1,
            peers = sources.len(),
            "fetching history from peers"
        );
        let mut used = BTreeSet::new();
        // The peer that supplied the start position is also suspect if verification fails.
        used.extend(sources.first().map(|source| source.id));
        let mut collected = self.collect(&sources, start, &mut used).await?;
        let own_entries = self.follow_own(&mut collected.chain).await;
        own_entries.map_err(|error| peer_error(format!("cannot replay the local log: {error}")))?;
        match collected.chain.leads_to(self.own) {
            Ok(checkpoints) => Ok(Verified { log: collected.log, checkpoints }),
            Err(other) => {
                discard(collected.log).await;
                let why = format!(
                    "the history from index {} yields revision {} with digest {}, but this node's state had revision \
                     {} with digest {} at that point; discarded all fetched history",
                    start.index, other.revision, other.digest, self.own.revision, self.own.digest
                );
                Err(FetchError::Peers { why, distrusted: used })
            }
        }
    }

    /// The peers that have more history, each with its start position, and whether all peers responded.
    async fn sources(&self) -> (Vec<Source>, bool) {
        let asked = self.others.all().into_iter().filter(|(id, _)| !self.distrusted.contains(id));
        let responses = asked.map(|(id, member)| async move {
            match self.start_of(id, &member).await {
                Ok(start) => Some(Source { id, member, start }),
                Err(why) => {
                    tracing::debug!(peer = member.name, %why, "a peer did not report which history it has");
                    None
                }
            }
        });
        let responses = join_all(responses).await;
        let all_responded = self.distrusted.is_empty() && responses.iter().all(Option::is_some);
        let mut sources: Vec<Source> = responses.into_iter().flatten().collect();
        sources.retain(|source| source.start.index < self.end);
        sources.sort_by_key(|source| source.start.index);
        (sources, all_responded)
    }

    async fn start_of(&self, id: NodeId, member: &Member) -> Result<Checkpoint, String> {
        let mut client = self.others.client(id, member)?;
        let request = HistoryStartRequest {
            wanted_index: self.wanted,
            max_bytes: self.max_bytes,
            before_index: self.end,
        };
        position(&call_within(RESPONSE_TIMEOUT, client.history_start(request)).await?)
    }

    /// Fetches the remaining entries from one peer after another.
    async fn collect(
        &self,
        sources: &[Source],
        start: Checkpoint,
        used: &mut BTreeSet<NodeId>,
    ) -> Result<Collected, FetchError> {
        let log = self.log.clone();
        let begun = on_disk(move || log.begin_fetch(start.to_start())).await?;
        let mut collected = Collected { log: begun, chain: Chain::new(start) };
        let mut pace = Pace::new();
        let mut turn = 0;
        let mut failures = 0;
        let mut logged_at = Instant::now();
        while collected.log.end() < self.end {
            let next = collected.log.end();
            self.progress.set_missing(self.end - next);
            // History is optional, so it never takes the space that the log and snapshots need.
            if self.space.to_spare() == 0 {
                discard(collected.log).await;
                return Err(FetchError::DiskFull);
            }
            let source = &sources[turn % sources.len()];
            let entries = match self.entries(source, next).await {
                Ok(entries) => entries,
                Err(why) => {
                    tracing::info!(peer = source.member.name, next, %why, "cannot fetch history from this peer");
                    turn += 1;
                    failures += 1;
                    if failures as usize >= ROUNDS as usize * sources.len() {
                        discard(collected.log).await;
                        return Err(peer_error(format!("{}: {why}", source.member.name)));
                    }
                    if turn.is_multiple_of(sources.len()) {
                        sleep(ROUND_PAUSE).await;
                    }
                    continue;
                }
            };
            failures = 0;
            // If verification fails, any peer that has contributed may be at fault.
            used.insert(source.id);
            pace.wait(&entries).await;
            let count = entries.len() as u64;
            collected = collected.append(entries).await?;
            self.progress.fetched(count);
            if logged_at.elapsed() >= LOG_INTERVAL {
                logged_at = Instant::now();
                let done = collected.log.end() - start.index;
                let all = self.end - start.index;
                tracing::info!(peer = source.member.name, entries = done, of = all, "fetching history");
            }
        }
        collected.finish().await
    }

    /// Fetches the next entries from one peer.
    async fn entries(&self, source: &Source, next: u64) -> Result<Vec<LogEntry>, String> {
        let request = HistoryEntriesRequest { from_index: next, before_index: self.end };
        let mut client = self.others.client(source.id, &source.member)?;
        let response = call_within(RESPONSE_TIMEOUT, client.history_entries(request)).await?;
        let entries = codec::decode_entries(response.entries).map_err(|error| error.to_string())?;
        let consecutive = (next..).zip(&entries).all(|(index, entry)| entry.log_id.index() == index);
        let within = entries.last().is_some_and(|entry| entry.log_id.index() < self.end);
        if consecutive && within {
            Ok(entries)
        } else {
            Err("it sent entries that were not requested".to_owned())
        }
    }

    /// Follows the chain through this node's own log, to the position whose digest is known.
    async fn follow_own(&self, chain: &mut Chain) -> Result<(), SourceError> {
        use crate::history::fold::LogSource;
        let reader = self.log.reader();
        while chain.at().index < self.own.index {
            let entries = LogSource::entries_from(&reader, chain.at().index, 1 << 20).await?;
            if entries.is_empty() {
                return Err(SourceError::Fault(format!("it ends before entry {}", chain.at().index)));
            }
            for entry in entries.iter().take_while(|entry| entry.log_id.index() < self.own.index) {
                chain.take(entry)?;
            }
        }
        Ok(())
    }
}

/// A peer that has what this node lacks.
struct Source {
    id: NodeId,
    member: Member,
    start: Checkpoint,
}

fn position(response: &HistoryStartResponse) -> Result<Checkpoint, String> {
    if response.form != DIGEST_FORM {
        return Err(format!(
            "its digests have format {}, but this node's have format {DIGEST_FORM}",
            response.form
        ));
    }
    let digest = response.history_digest[..].try_into().map(Digest);
    let digest = digest.map_err(|_| "it sent no digest".to_owned())?;
    Ok(Checkpoint { index: response.index, revision: response.revision, digest })
}

impl Collected {
    async fn append(mut self, entries: Vec<LogEntry>) -> Result<Self, FetchError> {
        let appended = try_blocking(move || {
            for entry in &entries {
                if let Err(error) = self.chain.take(entry) {
                    return Err(peer_error(error.to_string()));
                }
            }
            self.log.append(&entries)?;
            Ok(self)
        });
        appended.await.unwrap_or_else(|stopped| Err(peer_error(stopped.to_string())))
    }

    async fn finish(mut self) -> Result<Self, FetchError> {
        on_disk(move || {
            self.log.finish()?;
            Ok(self)
        })
        .await
    }
}

/// Runs disk work on a blocking thread. A thread that was stopped fails only this attempt, and not the node.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, FetchError> {
    match try_blocking(work).await {
        Ok(result) => Ok(result?),
        Err(stopped) => Err(peer_error(stopped.to_string())),
    }
}

/// Deletes fetched entries on a blocking thread.
pub(super) async fn discard(log: FetchedLog) {
    // If the runtime ends, the next start removes it.
    let _ = try_blocking(move || drop(log)).await;
}

/// Limits the rate to [`BYTES_PER_SECOND`].
struct Pace {
    /// When the next entries may be stored.
    next_at: Instant,
}

impl Pace {
    fn new() -> Self {
        Self { next_at: Instant::now() }
    }

    async fn wait(&mut self, entries: &[LogEntry]) {
        let bytes = codec::entries_bytes(entries) as u64;
        self.next_at =
            self.next_at.max(Instant::now()) + Duration::from_micros(bytes * 1_000_000 / BYTES_PER_SECOND);
        sleep_until(self.next_at).await;
    }
}
