//! Reads history from peers when this node does not have it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use sandkeeper_control_log::raft_types::{Member, NodeId};
use sandkeeper_control_log::storage::log::LogReader;
use sandkeeper_proto::internal::ReadHistoryRequest;
use sandkeeper_statemachine::Revision;

use crate::history::{AppliedEntry, Elsewhere, HistoryError, fold};
use crate::raft::codec;
use crate::raft::peers::{PeerClient, Peers, call_within};
use crate::replica::Replica;

/// The timeout for a peer, which reads about a megabyte from its disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a peer has of the requested history.
enum PeerHistory {
    Entries(Vec<AppliedEntry>),
    /// Its history begins later.
    Compacted {
        oldest: Revision,
    },
}

/// The other cluster members, as sources of history.
pub struct OtherNodes {
    peers: Arc<Peers>,
    replica: Replica,
    log: LogReader,
    /// The last peer that had the requested history. It is asked first.
    last: Mutex<Option<NodeId>>,
}

impl OtherNodes {
    pub(in crate::raft) fn new(peers: Arc<Peers>, replica: Replica, log: LogReader) -> Self {
        Self { peers, replica, log, last: Mutex::default() }
    }

    /// The other members, starting with the last one that had the requested history.
    pub fn all(&self) -> Vec<(NodeId, Member)> {
        let this = self.peers.local().node_id;
        let last = *self.last.lock();
        let view = self.replica.view();
        let mut others: Vec<_> = view.membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
        others.retain(|(id, _)| *id != this);
        others.sort_by_key(|(id, _)| Some(*id) != last);
        others
    }

    /// A client of a member.
    pub fn client(&self, id: NodeId, member: &Member) -> Result<PeerClient, String> {
        self.peers.client(&member.peer_address, Some(id)).map_err(|error| error.to_string())
    }

    /// Records the peer that had the requested history.
    pub(super) fn note(&self, id: NodeId) {
        *self.last.lock() = Some(id);
    }

    /// Whether a snapshot skipped history that has not been fetched yet.
    pub(crate) fn lacks_skipped_history(&self) -> bool {
        self.log.history_start().is_some_and(|start| start.before.is_none())
    }

    /// The error for history that no peer returned: compacted, unless this node is still fetching and a silent peer may
    /// have it.
    pub fn nowhere(&self, oldest: Revision, silent: &[String]) -> HistoryError {
        if silent.is_empty() || !self.lacks_skipped_history() {
            HistoryError::Compacted { oldest }
        } else {
            HistoryError::NotYet { oldest, why: silent.join("; ") }
        }
    }

    /// Reads from one member. The error says why its response is missing or useless.
    async fn ask(
        &self,
        id: NodeId,
        member: &Member,
        from: Revision,
        max_bytes: usize,
    ) -> Result<PeerHistory, String> {
        let request = ReadHistoryRequest { from_revision: from, max_bytes: max_bytes as u64 };
        let response = call_within(RESPONSE_TIMEOUT, self.client(id, member)?.read_history(request)).await?;
        let log_entries = codec::decode_entries(response.entries).map_err(|error| error.to_string())?;
        if log_entries.is_empty() {
            // A lagging peer returns no events, although it has not compacted them.
            let is_older = response.oldest_revision > from;
            return if is_older {
                Ok(PeerHistory::Compacted { oldest: response.oldest_revision })
            } else {
                Err("it is behind".to_owned())
            };
        }
        let mut entries: Vec<AppliedEntry> = Vec::with_capacity(log_entries.len());
        for log_entry in &log_entries {
            let applied = fold::applied(log_entry).map_err(|error| error.to_string())?;
            let follows = match entries.last() {
                Some(before) => before.last_revision() + 1 == applied.first_revision,
                None => (applied.first_revision..=applied.last_revision()).contains(&from),
            };
            if !follows {
                return Err(format!("it sent revision {} out of order", applied.first_revision));
            }
            entries.push(applied);
            tokio::task::yield_now().await;
        }
        Ok(PeerHistory::Entries(entries))
    }
}

impl Elsewhere for OtherNodes {
    fn read(
        &self,
        from: Revision,
        max_bytes: usize,
        mut oldest: Revision,
    ) -> BoxFuture<'_, Result<Vec<AppliedEntry>, HistoryError>> {
        Box::pin(async move {
            let mut silent = Vec::new();
            for (id, member) in self.all() {
                match self.ask(id, &member, from, max_bytes).await {
                    Ok(PeerHistory::Entries(entries)) => {
                        self.note(id);
                        return Ok(entries);
                    }
                    Ok(PeerHistory::Compacted { oldest: theirs }) => oldest = oldest.min(theirs),
                    Err(why) => silent.push(format!("{}: {why}", member.name)),
                }
            }
            Err(self.nowhere(oldest, &silent))
        })
    }
}
