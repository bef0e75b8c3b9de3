//! The survey of the other voters' clocks.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prometheus_client::metrics::gauge::Gauge;
use sandkeeper_control_log::raft_types::{NodeId, StoredMembership, name_of};
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::internal::ClockRequest;
use sandkeeper_statemachine::{MIN_TIME_CORRECTION, Timestamp};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::Clocks;
use crate::raft::node::RaftNode;
use crate::raft::while_leading;
use crate::wall_clock::{nanos, wall};

/// The interval between surveys in one term. To a leader that is elected before a step of the clocks is recorded, that step looks
/// like downtime, so this is short.
const INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two warnings about skewed clocks.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for a majority. A leader without one decides nothing anyway.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(1);
/// The extra wait for the remaining voters, whose clocks improve the median.
const MINORITY_WAIT: Duration = Duration::from_millis(50);
/// The retry delay after a survey without a majority.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A larger skew is logged: NTP keeps machines within milliseconds.
const NOTICEABLE_SKEW: Duration = Duration::from_secs(1);

/// The results of this node's last survey as leader.
pub struct ClockMetrics {
    /// How far this node's clock is ahead of the agreed time.
    pub skew_seconds: Gauge<f64, AtomicU64>,
    /// How far the cluster's time is ahead of the voters' clocks.
    pub time_error_seconds: Gauge<f64, AtomicU64>,
}

/// How far a voter's clock is ahead of this node's, nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reading {
    node: NodeId,
    ahead: i64,
}

/// Agrees on the time in each term in which this node leads, and keeps correcting it until `stop`.
pub async fn keep(raft: RaftNode, clocks: Clocks, metrics: ClockMetrics, stop: CancellationToken) {
    while_leading(raft.leadership(), &stop, |term| survey_periodically(&raft, &clocks, &metrics, term)).await;
}

async fn survey_periodically(raft: &RaftNode, clocks: &Clocks, metrics: &ClockMetrics, term: u64) {
    let mut next_warning = Instant::now();
    loop {
        let clock = clocks.of(term, raft.replica().look(|view| view.state.last_time()));
        let membership = raft.replica().membership();
        let voters = membership.voter_ids().count();
        let wall_before = wall();
        let began = Instant::now();
        let readings = survey(raft, &membership, voters).await;
        // Readings are relative to this node's clock, so they are useless if that has just been set.
        let stepped = wall().0.saturating_sub(wall_before.0).saturating_sub(nanos(began.elapsed()));
        let Some(ahead) = agreement(&readings, voters).filter(|_| !is_noticeable(stepped)) else {
            debug!(term, "cannot agree on the time with a majority of the voters");
            sleep(RETRY_DELAY).await;
            continue;
        };
        let real = wall().plus(ahead);
        let (offset, resumed) =
            raft.replica().look(|view| (view.state.timeline().offset(), view.state.resumed_time(real)));
        let right = real.plus(offset.saturating_neg());
        clock.agree(if clock.is_agreed() { right } else { resumed });
        let error = clock.now().0.saturating_sub(right.0);
        if error.saturating_abs() >= MIN_TIME_CORRECTION && is_confirmed(&readings, ahead, voters) {
            clocks.correction.send_replace(Some((term, offset.saturating_sub(error))));
        }
        metrics.time_error_seconds.set(seconds(error));
        metrics.skew_seconds.set(-seconds(ahead));
        let skews = readings.iter().map(|reading| (reading.node, reading.ahead.saturating_sub(ahead)));
        clocks.note_skews(term, skews.clone().map(|(node, skew)| (node, seconds(skew))).collect());
        if Instant::now() >= next_warning {
            for (node, skew) in skews.filter(|(_, skew)| is_noticeable(*skew)) {
                mark(Mark::ClockSkewNoticed);
                warn!(
                    node = name_of(&membership, node),
                    ahead_seconds = seconds(skew),
                    "this node's clock is skewed; check its time synchronization (NTP)"
                );
                next_warning = Instant::now() + WARNING_INTERVAL;
            }
        }
        sleep(INTERVAL).await;
    }
}

fn is_noticeable(skew: i64) -> bool {
    skew.saturating_abs() > nanos(NOTICEABLE_SKEW)
}

/// Whether a majority of all voters has the agreed time. The median of a bare majority may be one wrong clock.
fn is_confirmed(readings: &[Reading], ahead: i64, voters: usize) -> bool {
    readings.iter().filter(|reading| !is_noticeable(reading.ahead.saturating_sub(ahead))).count() > voters / 2
}

/// Reads the voters' clocks, including this node's.
async fn survey(raft: &RaftNode, membership: &StoredMembership, voters: usize) -> Vec<Reading> {
    let this = raft.local().node_id;
    let others = membership.voter_ids().filter(|id| *id != this).map(|id| ask(raft, membership, id));
    let mut others: FuturesUnordered<_> = others.collect();
    let mut readings = vec![Reading { node: this, ahead: 0 }];
    let mut deadline = Instant::now() + MAJORITY_TIMEOUT;
    let mut is_majority = readings.len() > voters / 2;
    while let Ok(Some(response)) = timeout_at(deadline, others.next()).await {
        readings.extend(response);
        if !is_majority && readings.len() > voters / 2 {
            is_majority = true;
            deadline = deadline.min(Instant::now() + MINORITY_WAIT);
        }
    }
    readings
}

async fn ask(raft: &RaftNode, membership: &StoredMembership, id: NodeId) -> Option<Reading> {
    let address = &membership.get_node(&id)?.peer_address;
    let mut client = raft.peers().client(address, Some(id)).ok()?;
    let sent = Instant::now();
    match client.clock(ClockRequest {}).await {
        Ok(response) => {
            // The peer read its clock between the request and the response.
            let middle = wall().plus(-nanos(sent.elapsed() / 2));
            let theirs = Timestamp(response.into_inner().unix_nanos);
            Some(Reading { node: id, ahead: theirs.0.saturating_sub(middle.0) })
        }
        Err(status) => {
            debug!(peer = name_of(membership, id), %status, "the peer did not report its time");
            None
        }
    }
}

/// How far the median of the voters' clocks is ahead of this node's. One wrong clock cannot move the median. Of two
/// middle values the earlier one counts, so that no sandbox expires early. `None` if no majority has responded.
fn agreement(readings: &[Reading], voters: usize) -> Option<i64> {
    if readings.len() <= voters / 2 {
        return None;
    }
    let mut ahead: Vec<_> = readings.iter().map(|reading| reading.ahead).collect();
    ahead.sort_unstable();
    ahead.get((ahead.len() - 1) / 2).copied()
}

fn seconds(nanos: i64) -> f64 {
    nanos as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use sandkeeper_vocabulary::nanos::HOUR;

    use super::*;

    #[test]
    fn only_a_majority_of_equal_clocks_confirms_a_correction() {
        let confirms = |ahead: &[i64]| {
            let readings: Vec<_> =
                ahead.iter().zip(1..).map(|(ahead, node)| Reading { node, ahead: *ahead }).collect();
            is_confirmed(&readings, agreement(&readings, 3).unwrap(), 3)
        };
        assert!(confirms(&[0, 7]) && confirms(&[0, HOUR, HOUR + 7]));
        assert!(!confirms(&[0, -HOUR]) && !confirms(&[0, -HOUR, HOUR]));
    }

    #[test]
    fn agreement_is_the_lower_median() {
        let agreed = |ahead: &[i64], voters| {
            let readings = ahead.iter().zip(1..).map(|(ahead, node)| Reading { node, ahead: *ahead });
            agreement(&readings.collect::<Vec<_>>(), voters)
        };
        let table: [(&[i64], usize, Option<i64>); 11] = [
            (&[0], 1, Some(0)),
            (&[0], 2, None),
            (&[0], 3, None),
            (&[0, 5], 3, Some(0)),
            // This node is an hour ahead.
            (&[0, -HOUR], 3, Some(-HOUR)),
            (&[0, -HOUR, -HOUR + 7], 3, Some(-HOUR + 7)),
            // Another one is.
            (&[0, HOUR], 3, Some(0)),
            (&[0, HOUR, 7], 3, Some(7)),
            // One is two hours behind.
            (&[0, -2 * HOUR, 7], 3, Some(0)),
            (&[0, -2 * HOUR, HOUR, 7, 9], 5, Some(7)),
            (&[0, 7], 5, None),
        ];
        for (ahead, voters, expected) in table {
            assert_eq!(agreed(ahead, voters), expected, "{ahead:?} of {voters}");
        }
    }
}
