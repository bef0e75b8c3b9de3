//! Probes the other members every second, and warns if their round trips come near Raft's timers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use sandkeeper_control_log::raft_types::{Member, NodeId};
use tokio::time::{Instant, sleep};

use super::RaftNode;
use super::member_health::Probes;

const INTERVAL: Duration = Duration::from_secs(1);
/// The delay is the shortest of this many round trips, so that a handshake or a busy moment does not count.
const SAMPLES: usize = 3;
/// How often a warning is logged while it holds.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// The election timeout that a warning recommends, in round trips.
const ADVISED_ROUND_TRIPS: u128 = 10;

/// The round-trip times that this node has measured to the other members.
pub(super) struct Delays {
    election: Duration,
    heartbeat_timeout: Duration,
    members: Mutex<BTreeMap<NodeId, Measured>>,
}

/// One other member.
#[derive(Clone, Default)]
pub(super) struct Measured {
    /// The newest round trips since it last failed to respond.
    samples: VecDeque<Duration>,
    pub(super) non_voter: bool,
    pub(super) probes: Probes,
}

impl Measured {
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.samples.iter().min().copied()
    }

    fn record(&mut self, round_trip: Duration) {
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(round_trip);
    }
}

impl Delays {
    pub(super) fn new(election: Duration, heartbeat_timeout: Duration) -> Self {
        Self { election, heartbeat_timeout, members: Mutex::default() }
    }

    pub(super) fn measured(&self, member: NodeId) -> Measured {
        self.members.lock().get(&member).cloned().unwrap_or_default()
    }

    /// The highest applied index that another member has reported.
    pub(super) fn highest_applied(&self) -> Option<u64> {
        self.members.lock().values().filter_map(|measured| measured.probes.applied()).max()
    }

    /// A warning about a voter whose round trip takes half of the time that a heartbeat may take.
    fn warning(&self, name: &str, measured: &Measured) -> Option<String> {
        let is_settled = measured.samples.len() == SAMPLES;
        let round_trip =
            measured.round_trip().filter(|time| is_settled && *time >= self.heartbeat_timeout / 2)?;
        Some(format!(
            "a round trip to {name} takes {} ms, and a heartbeat fails after {} ms. Raise `election_ms` from {} to {} on \
             every control node, or make distant nodes non-voters.",
            round_trip.as_millis(),
            self.heartbeat_timeout.as_millis(),
            self.election.as_millis(),
            (ADVISED_ROUND_TRIPS * round_trip.as_millis()).next_multiple_of(100),
        ))
    }
}

impl RaftNode {
    /// Describes the most distant voter, if this node votes and their delay is near the timers.
    pub fn delay_warning(&self) -> Option<String> {
        let voters = Some(self.voters()).filter(|voters| voters.contains(&self.local().node_id))?;
        let delays = &self.inner.delays;
        let members = self.members().into_iter().filter(|(id, _)| voters.contains(id));
        let measured = members.map(|(id, member)| (member.name, delays.measured(id)));
        let (name, measured) = measured.max_by_key(|(_, measured)| measured.round_trip())?;
        delays.warning(&name, &measured)
    }
}

/// Measures until the future is dropped.
pub(super) async fn survey(node: RaftNode) {
    let mut warned: Option<Instant> = None;
    loop {
        sleep(INTERVAL).await;
        // A call from a node without a cluster counts as a step of the bootstrap.
        if node.local().cluster_id().is_none() {
            continue;
        }
        let mut others = node.members();
        others.remove(&node.local().node_id);
        node.inner.delays.members.lock().retain(|id, _| others.contains_key(id));
        let calls: Vec<_> = others.iter().map(|(id, member)| measure(&node, *id, member)).collect();
        join_all(calls).await;
        if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
            && let Some(warning) = node.delay_warning()
        {
            warned = Some(Instant::now());
            tracing::warn!("{warning}");
        }
    }
}

async fn measure(node: &RaftNode, id: NodeId, member: &Member) {
    let sent = Instant::now();
    let own_applied = node.applied_index();
    let described = node.describe_member(id, member).await;
    let mut members = node.inner.delays.members.lock();
    let measured = members.entry(id).or_default();
    if let Ok(described) = described {
        measured.record(sent.elapsed());
        measured.non_voter = described.non_voter;
        measured.probes.responded(own_applied, described.applied_index, Instant::now());
    } else {
        measured.samples.clear();
        measured.probes.failed(own_applied, sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_delay_near_the_heartbeat_timeout_causes_a_warning() {
        let delays = Delays::new(Duration::from_millis(500), Duration::from_millis(250));
        let warning = |round_trips: &[u64]| {
            let mut measured = Measured::default();
            for millis in round_trips {
                measured.record(Duration::from_millis(*millis));
            }
            delays.warning("n2", &measured)
        };
        assert_eq!(warning(&[400, 400]), None);
        assert_eq!(warning(&[400, 124, 400]), None);
        let text = warning(&[1, 160, 151, 170]).unwrap();
        assert!(text.contains("n2 takes 151 ms") && text.contains("from 500 to 1600"), "{text}");
    }
}
