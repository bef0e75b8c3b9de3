//! Raises the cluster version once all members support a newer one.
//!
//! New kinds of event are proposed only if the cluster version includes them. A rolling upgrade therefore keeps the
//! old version until the last node is upgraded. The leader then raises it with an event that every member can read.

use std::time::Duration;

use futures::future::join_all;
use sandkeeper_control_consensus::raft::{RaftNode, readable_version, while_leading};
use sandkeeper_statemachine::{Actor, Command, Request};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::commands::Commands;

/// The interval between surveys while the version can still be raised. It is not urgent.
const INTERVAL: Duration = Duration::from_secs(2);
/// The timeout for the upgrade command.
const DEADLINE: Duration = Duration::from_secs(5);

/// While this node leads, raises the cluster version as soon as all members support a newer one. Runs until `stop`.
pub async fn keep(raft: RaftNode, commands: Commands, stop: CancellationToken) {
    while_leading(raft.leadership(), &stop, |term| raise_when_possible(&raft, &commands, term)).await;
}

async fn raise_when_possible(raft: &RaftNode, commands: &Commands, term: u64) {
    let mut held_back = String::new();
    loop {
        sleep(INTERVAL).await;
        let surveyed = raft.replica().membership();
        match survey(raft).await {
            Survey::Nothing => {}
            Survey::HeldBack(why) if why == held_back => {}
            Survey::HeldBack(why) => {
                tracing::info!(%why, "cannot raise the cluster version yet");
                held_back = why;
            }
            Survey::Raise(version) => {
                // A node that joins between the survey and the upgrade might not support the version.
                let _frozen = raft.freeze_membership().await;
                if raft.replica().membership() != surveyed {
                    continue;
                }
                let command = Command::UpgradeCluster { version };
                let request = Request { actor: Actor::Leader, id: None, command };
                let deadline = Instant::now() + DEADLINE;
                // If this fails, the next survey retries it.
                if commands.submit_in_term(term, request, deadline).await.is_ok() {
                    tracing::info!(version, "raising the cluster version, which all members support");
                }
            }
        }
    }
}

/// The result of a version survey.
#[derive(Debug, PartialEq, Eq)]
enum Survey {
    /// The cluster already has the newest version that this node supports.
    Nothing,
    /// A member supports no newer version, or did not respond.
    HeldBack(String),
    /// All members support this version.
    Raise(u32),
}

async fn survey(raft: &RaftNode) -> Survey {
    let this = raft.local().node_id;
    let own = raft.local().reads_version;
    let version = raft.replica().look(|view| view.state.cluster().map(|cluster| cluster.version));
    let Some(current) = version.filter(|version| *version < own) else {
        return Survey::Nothing;
    };
    // Learners read the log too.
    let membership = raft.replica().membership();
    let others = membership.nodes().filter(|(id, _)| **id != this);
    let asked = others.map(|(id, member)| async move {
        let described = raft.describe_member(*id, member).await;
        (member.name.clone(), described.map(|described| readable_version(described.cluster_version)))
    });
    judge(current, own, &join_all(asked).await)
}

fn judge(current: u32, own: u32, others: &[(String, Result<u32, String>)]) -> Survey {
    let mut newest = own;
    for (name, reads) in others {
        match reads {
            Ok(reads) => newest = newest.min(*reads),
            Err(why) => {
                return Survey::HeldBack(format!(
                    "{name} did not report its supported cluster version: {why}"
                ));
            }
        }
    }
    if newest > current {
        return Survey::Raise(newest);
    }
    let old = others.iter().filter(|(_, reads)| reads.as_ref().is_ok_and(|reads| *reads <= current));
    let names: Vec<_> = old.map(|(name, _)| name.as_str()).collect();
    Survey::HeldBack(format!("cluster version {current} is the highest supported by {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_member_limits_the_version_and_a_silent_one_blocks_it() {
        let others = |responses: &[Result<u32, &str>]| {
            let name = |(index, response): (usize, &Result<u32, &str>)| {
                (format!("n{}", index + 2), response.map_err(str::to_owned))
            };
            responses.iter().enumerate().map(name).collect::<Vec<_>>()
        };
        let held_back = |why: &str| Survey::HeldBack(why.to_owned());
        assert_eq!(judge(2, 4, &others(&[Ok(4), Ok(4)])), Survey::Raise(4));
        assert_eq!(judge(2, 4, &others(&[Ok(5), Ok(3)])), Survey::Raise(3));
        assert_eq!(judge(2, 4, &[]), Survey::Raise(4), "alone");
        let refused = judge(2, 4, &others(&[Ok(2), Ok(4), Ok(1)]));
        assert_eq!(refused, held_back("cluster version 2 is the highest supported by n2, n4"));
        let refused = judge(2, 4, &others(&[Ok(4), Err("connection refused")]));
        assert_eq!(refused, held_back("n3 did not report its supported cluster version: connection refused"));
        assert_eq!((readable_version(0), readable_version(7)), (2, 7));
    }
}
