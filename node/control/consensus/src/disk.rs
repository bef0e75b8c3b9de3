//! The leader's survey of the other voters' disk space. The results feed [`DiskSpace::refusal`]. A leader whose own disk is low
//! hands over to a voter with space.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_control_log::raft_types::{Member, NodeId};
use sandkeeper_proto::internal::DiskRequest;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{info, warn};

use crate::raft::node::RaftNode;
use crate::raft::peers::{CallError, call_within};

#[doc(hidden)]
pub use sandkeeper_control_log::storage::space::{
    DiskSpace, DiskUsage as Room, LOW_WATER, LowDisks, LowNode,
};

/// The interval between surveys. Far less than the low-water mark is written in this time.
const INTERVAL: Duration = Duration::from_secs(2);
/// A voter that does not respond in time counts as having space: it writes nothing while it is down.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The deadline of a leadership transfer. The next survey tries again.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// A voter is logged as silent after this time, which is longer than a restart.
const SILENT_AFTER: Duration = Duration::from_secs(10);
/// The interval at which a silent voter is logged again.
const LOG_INTERVAL: Duration = Duration::from_mins(10);

/// Tracks which voters' disks are low while this node leads, until `stop`.
pub async fn keep(raft: RaftNode, stop: CancellationToken) {
    let mut leads = raft.leadership();
    loop {
        let leadership = *leads.borrow_and_update();
        let surveys = async {
            if leadership.is_none() {
                raft.disk_space().note_others(0, Vec::new());
                return std::future::pending().await;
            }
            let mut silence = Silence::default();
            loop {
                let with_space = survey(&raft, &mut silence).await;
                if raft.disk_space().room().low {
                    hand_over(&raft, &with_space).await;
                }
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leads.changed() => if changed.is_err() { return },
            () = surveys => {}
        }
    }
}

/// The voters that do not respond.
#[derive(Default)]
struct Silence {
    voters: BTreeMap<NodeId, SilentVoter>,
}

struct SilentVoter {
    since: Instant,
    logged: Option<Instant>,
}

impl Silence {
    /// Logs a silent voter after a while and then periodically, because one more failure may stop the cluster. Returns whether
    /// it logged.
    fn note(
        &mut self,
        id: NodeId,
        name: &str,
        response: &Result<Option<LowNode>, String>,
        now: Instant,
    ) -> bool {
        let Err(why) = response else {
            let was_silent = self.voters.remove(&id);
            if let Some(SilentVoter { since, logged: Some(_) }) = was_silent {
                info!(node = name, "voter is responding again after {} s", (now - since).as_secs());
            }
            return false;
        };
        let SilentVoter { since, logged } =
            self.voters.entry(id).or_insert(SilentVoter { since: now, logged: None });
        let is_due = now - *since >= SILENT_AFTER && logged.is_none_or(|logged| now - logged >= LOG_INTERVAL);
        if is_due {
            *logged = Some(now);
            warn!(
                node = name,
                why,
                "voter has not responded to the leader for {} s",
                (now - *since).as_secs()
            );
        }
        is_due
    }
}

/// Transfers leadership to the first of the voters that can take it. Only they could accept new work.
async fn hand_over(raft: &RaftNode, with_space: &[NodeId]) {
    for id in with_space {
        warn!(to = id, "the leader's disk is nearly full; transferring leadership");
        match raft.transfer_as_leader(&id.to_string(), Instant::now() + TRANSFER_TIMEOUT).await {
            Ok(()) => return,
            Err(error) => warn!(why = Status::from(error).message(), "leadership transfer failed"),
        }
    }
}

/// Returns the other voters with enough space, if they can be part of a majority that has it. Otherwise every leader would refuse
/// new work.
async fn survey(raft: &RaftNode, silence: &mut Silence) -> Vec<NodeId> {
    let membership = raft.replica().membership();
    let this = raft.local().node_id;
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    let others = voters.iter().filter(|id| **id != this);
    let others = others.filter_map(|id| Some((*id, membership.get_node(id)?)));
    let asked = others.map(|(id, member)| async move { (id, member, ask(raft, id, member).await) });
    let mut low = Vec::new();
    let mut with_space = Vec::new();
    for (id, member, response) in join_all(asked).await {
        silence.note(id, &member.name, &response, Instant::now());
        match response {
            Ok(Some(node)) => low.push(node),
            Ok(None) => with_space.push(id),
            Err(_) => {}
        }
    }
    silence.voters.retain(|id, _| voters.contains(id));
    let low_count = low.len() + usize::from(raft.disk_space().room().low);
    raft.disk_space().note_others(voters.len(), low);
    if 2 * low_count < voters.len() { with_space } else { Vec::new() }
}

/// Returns the voter if its disk is low, or the reason why it did not respond.
async fn ask(raft: &RaftNode, id: NodeId, member: &Member) -> Result<Option<LowNode>, String> {
    let mut client = raft.peers().client(&member.peer_address, Some(id)).map_err(CallError::from)?;
    let response = call_within(TIMEOUT, client.disk(DiskRequest {})).await?;
    let low =
        LowNode { node: member.name.clone(), free: response.free_bytes, mark: response.low_water_bytes };
    Ok(response.low.then_some(low))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_voter_is_logged_periodically() {
        let mut silence = Silence::default();
        let begun = Instant::now();
        let mut said = |seconds: u64, response: &Result<Option<LowNode>, String>| {
            silence.note(2, "node-2", response, begun + Duration::from_secs(seconds))
        };
        let silent = Err("connection refused".to_owned());
        let responses = Ok(None);
        assert_eq!([0, 8, 10, 12, 300].map(|at| said(at, &silent)), [false, false, true, false, false]);
        assert!(said(610, &silent) && !said(612, &responses));
        assert_eq!([614, 622, 624].map(|at| said(at, &silent)), [false, false, true], "it counts anew");
    }
}
