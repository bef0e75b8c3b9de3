//! Divergence detection. Each node compares its digests with those of the other voters, outside the log, and
//! stops if a majority has different ones.
//!
//! Architecture invariant: no false alarms. A revision's digests depend only on the committed log, so two nodes of
//! one cluster that differ at one revision have diverged, regardless of elections, membership changes, purges or
//! snapshots. Only digests of the same revision, cluster and format are compared ([`crate::raft::digests`]). A node
//! that lags, is silent or no longer has the digests counts for neither side ([`verdict`]).
//!
//! Unchanged records are deliberately not rechecked. The state digest is updated incrementally, so a record
//! that is corrupted in memory is detected only when it next changes.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use complaints::Complaints;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use sandkeeper_control_log::raft_types::{NodeId, StoredMembership, name_of};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use verdict::{Verdict, VoterDigests, dissenters, judge};

use crate::history::{Digests, digests_of};
use crate::raft::RaftNode;

mod complaints;
mod verdict;

/// The interval between comparisons. With the response timeout, it stops a diverged node within a second.
/// Each comparison costs one small call per peer, whatever the write rate.
const INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for the peers' responses: ten heartbeats, enough for a follower to reach the revision. A peer
/// that misses it is asked again at a newer revision.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The results of the comparisons.
pub struct DigestMetrics {
    /// The newest revision at which a majority had the digests that this node has.
    pub confirmed_revision: Gauge<u64, AtomicU64>,
    /// Mismatches with other nodes, counted once per revision and node.
    pub disagreements: Counter,
}

/// Compares digests until `stop`, or until this node has diverged and must stop.
pub async fn run(raft: RaftNode, metrics: DigestMetrics, stop: CancellationToken) {
    if let Some(Some(message)) = stop.run_until_cancelled(diverged(&raft, &metrics)).await {
        raft.report_divergence(message);
    }
}

/// Compares after each state change until a majority has other digests, and returns the error message.
/// Returns `None` if the state machine has stopped, which reports its own error.
async fn diverged(raft: &RaftNode, metrics: &DigestMetrics) -> Option<String> {
    let mut views = raft.replica().subscribe();
    let mut complaints = Complaints::default();
    // Nothing has happened at revision 0.
    let mut settled = 0;
    loop {
        // Do not hold the view, which would force copy-on-write.
        let (own, membership) = {
            let view = views.wait_for(|view| view.revision() != settled).await.ok()?;
            (digests_of(&view.state), view.membership.clone())
        };
        let began = Instant::now();
        let comparison = Comparison::ask_voters(raft, own, &membership, began + RESPONSE_TIMEOUT).await;
        match comparison.verdict() {
            Verdict::Outvoted(majority) => {
                return Some(divergence_message(&comparison, &membership, majority));
            }
            Verdict::Confirmed => {
                metrics.confirmed_revision.set(own.revision);
                settled = own.revision;
            }
            // A voter that has not responded may still decide the verdict.
            Verdict::Open if comparison.is_complete() => settled = own.revision,
            Verdict::Open => {}
        }
        for dissenter in dissenters(own, &comparison.responses) {
            if complaints.note_revision(dissenter.node, own.revision) {
                metrics.disagreements.inc();
            }
            if complaints.claim_log_line(dissenter.node, Instant::now()) {
                complain(&membership, own, dissenter);
            }
        }
        sleep_until(began + INTERVAL).await;
    }
}

/// The digests of this node and of the responding voters at one revision.
struct Comparison {
    own: Digests,
    votes: bool,
    voters: usize,
    responses: Vec<VoterDigests>,
}

impl Comparison {
    /// Asks all other voters concurrently. Returns once all have responded, or as soon as this node is known
    /// to have diverged.
    async fn ask_voters(
        raft: &RaftNode,
        own: Digests,
        membership: &StoredMembership,
        deadline: Instant,
    ) -> Self {
        let this = raft.local().node_id;
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let others = voters.iter().filter(|id| **id != this).map(|id| async move {
            let address = &membership.get_node(id)?.peer_address;
            match raft.digests_of(*id, address, own.revision, deadline).await {
                Ok(digests) => Some(VoterDigests { node: *id, digests }),
                Err(why) => {
                    tracing::debug!(peer = name_of(membership, *id), revision = own.revision, %why, "cannot get the \
                         digests of a peer");
                    None
                }
            }
        });
        let mut others: FuturesUnordered<_> = others.collect();
        let votes = voters.contains(&this);
        let mut comparison = Self { own, votes, voters: voters.len(), responses: Vec::new() };
        while let Some(response) = others.next().await {
            comparison.responses.extend(response);
            if let Verdict::Outvoted(_) = comparison.verdict() {
                break;
            }
        }
        comparison
    }

    fn verdict(&self) -> Verdict {
        judge(self.own, self.votes, &self.responses, self.voters)
    }

    /// Whether every other voter has responded.
    fn is_complete(&self) -> bool {
        self.responses.len() + usize::from(self.votes) == self.voters
    }
}

fn complain(membership: &StoredMembership, own: Digests, dissenter: VoterDigests) {
    tracing::error!(
        peer = name_of(membership, dissenter.node),
        revision = own.revision,
        own_state_digest = %own.state,
        own_history_digest = %own.history,
        peer_state_digest = %dissenter.digests.state,
        peer_history_digest = %dissenter.digests.history,
        "another node has different digests at the same revision, so one of the two has diverged; see \
         docs/operate/troubleshooting.md"
    );
}

fn divergence_message(comparison: &Comparison, membership: &StoredMembership, majority: Digests) -> String {
    let Comparison { own, voters, responses, .. } = comparison;
    let agree = responses.iter().filter(|response| response.digests == majority);
    let names: Vec<_> = agree.map(|response| name_of(membership, response.node)).collect();
    format!(
        "this node has diverged from the others: at revision {} its state digest is {} and its history digest is {}, \
         but {}, a majority of the {voters} voters, have {} and {}. This node's in-memory state cannot be trusted. \
         Keep its data directory for diagnosis, remove this member and add a new one; see docs/operate/troubleshooting.md",
        own.revision,
        own.state,
        own.history,
        names.join(" and "),
        majority.state,
        majority.history,
    )
}
