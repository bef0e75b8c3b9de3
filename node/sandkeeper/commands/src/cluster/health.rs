//! Finds out whether a cluster has a quorum.
//!
//! A node's status names the last leader that it knew, which may be gone. Only a linearizable read proves that a
//! majority follows a leader.

use futures::future::join_all;
use sandkeeper_cli_base::human;
use sandkeeper_client::{Client, v1};

use crate::nodes::problem::{Kind, Problem};
use crate::nodes::{self, NodeError, NodeResponse, Responder, Survey};

/// One node's status.
pub type Status = NodeResponse<v1::GetStatusResponse>;

/// The state of a cluster and its nodes.
pub struct Health {
    /// Each node's status, without any claim of leadership that no majority confirmed.
    pub nodes: Vec<Status>,
    pub has_quorum: bool,
    /// The confirmed leader, or empty.
    pub leader: String,
    pub problems: Vec<Problem>,
}

impl Health {
    /// Makes a linearizable read on every reachable node.
    pub async fn check(survey: Survey) -> Self {
        let Survey { nodes: mut reached, has_cluster, mut problems, timeout } = survey;
        let read = async |client: &Client| client.list_members(v1::ReadOptions::default()).await;
        let reads = if has_cluster { nodes::ask(&reached, timeout, read).await } else { Vec::new() };
        // The reads may have waited for an election, which the first statuses do not show.
        let latest = nodes::ask(&reached, timeout, async |client: &Client| client.status().await).await;
        for (node, newer) in reached.iter_mut().zip(latest) {
            if let Ok(node) = &mut node.result
                && let Ok(status) = newer.result
            {
                node.status = status;
            }
        }
        let reads: Vec<_> = reads.into_iter().map(|read| read.result.map(drop)).collect();
        let mut health = Self::judge(statuses(reached), &reads);
        if has_cluster && !health.has_quorum {
            let responded = health.nodes.iter().filter(|node| node.result.is_ok()).count();
            let message = format!(
                "the cluster has no quorum: {responded} of {} members responded, and none of them could reach a \
                 majority within {}. Restart the missing nodes, or repair the network between them.",
                health.nodes.len(),
                human::duration(timeout)
            );
            health.problems.insert(0, Problem::for_cluster(Kind::NoQuorum, message));
        }
        health.problems.append(&mut problems);
        health.problems.sort_by_key(|problem| problem.kind);
        health
    }

    /// Like [`Self::check`], for a caller that sees only the nodes in `--servers`, and no members.
    pub async fn check_reduced(survey: Survey) -> Self {
        let Survey { nodes, mut problems, timeout, .. } = survey;
        problems.retain(|problem| problem.kind != Kind::NoCluster);
        let read = async |node: &Responder| node.client.revision().await.map(|_| node.status.leader.clone());
        let reads = nodes.iter().flat_map(|node| &node.result).map(read);
        let leader = join_all(reads).await.into_iter().flatten().next();
        let has_quorum = leader.is_some();
        if !has_quorum {
            let message =
                format!("no node in --servers could reach a majority within {}.", human::duration(timeout));
            problems.insert(0, Problem::for_cluster(Kind::NoQuorum, message));
        }
        Self { nodes: statuses(nodes), has_quorum, leader: leader.unwrap_or_default(), problems }
    }

    /// `reads` has the outcome of each node's linearizable read.
    fn judge(mut nodes: Vec<Status>, reads: &[Result<(), NodeError>]) -> Self {
        let has_quorum = reads.iter().any(Result::is_ok);
        let confirmed = nodes.iter().zip(reads).filter(|(_, read)| read.is_ok());
        let confirmed = confirmed.flat_map(|(node, _)| &node.result).filter(|it| !it.leader.is_empty());
        let leader = confirmed.max_by_key(|it| it.term).map_or_default(|it| it.leader.clone());
        let mut problems = Vec::new();
        for (Status { name, result, .. }, read) in nodes.iter_mut().zip(reads) {
            let Ok(status) = result else { continue };
            if status.leader != leader {
                forget_leader(status);
            }
            if let Err(why) = read
                && has_quorum
            {
                let message = format!("{name} is cut off from the majority or lags behind it: {why}.");
                problems.push(Problem::for_node(Kind::NotReady, name, message));
            }
            problems.extend(low_disk(name, status));
        }
        Self { nodes, has_quorum, leader, problems }
    }
}

fn statuses(nodes: Vec<NodeResponse<Responder>>) -> Vec<Status> {
    let status = |NodeResponse { server, name, result }: NodeResponse<Responder>| Status {
        server,
        name,
        result: result.map(|node| node.status),
    };
    nodes.into_iter().map(status).collect()
}

/// Removes a node's claim about a leader that no majority confirmed.
fn forget_leader(status: &mut v1::GetStatusResponse) {
    if status.state == "leader" {
        "no-quorum".clone_into(&mut status.state);
    }
    status.leader.clear();
    status.leader_address.clear();
    for member in &mut status.members {
        member.leader = false;
    }
}

fn low_disk(name: &str, status: &v1::GetStatusResponse) -> Option<Problem> {
    let consequence = if status.state == "leader" {
        "It is the leader, so creates, resets and adoptions are refused."
    } else {
        "Creates will be refused if a majority of the nodes runs low."
    };
    status.disk_low.then(|| {
        let message = format!(
            "{name}: the disk is nearly full: {} free, low-water mark {}. {consequence} Free up disk space.",
            human::bytes(status.disk_free_bytes),
            human::bytes(status.disk_low_water_bytes)
        );
        Problem::for_node(Kind::DiskLow, name, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, state: &str, leader: &str, term: u64) -> Status {
        let state = state.to_owned();
        let leader = leader.to_owned();
        let disk_low = name == "n3";
        let status = v1::GetStatusResponse { state, leader, term, disk_low, ..Default::default() };
        Status { server: String::new(), name: name.to_owned(), result: Ok(status) }
    }

    fn claims(health: &Health) -> Vec<(&str, &str)> {
        let statuses = health.nodes.iter().flat_map(|node| &node.result);
        statuses.map(|status| (status.state.as_str(), status.leader.as_str())).collect()
    }

    #[test]
    fn a_deposed_leader_is_not_shown_as_leader() {
        let nodes = vec![
            node("n1", "leader", "n1", 3),
            node("n2", "leader", "n2", 4),
            node("n3", "follower", "n2", 4),
        ];
        let health = Health::judge(nodes, &[Err(NodeError("timeout".to_owned())), Ok(()), Ok(())]);
        assert_eq!((health.has_quorum, health.leader.as_str()), (true, "n2"));
        assert_eq!(claims(&health), [("no-quorum", ""), ("leader", "n2"), ("follower", "n2")]);
        let problems: Vec<_> = health.problems.iter().map(|it| (it.kind, it.node.as_str())).collect();
        assert_eq!(problems, [(Kind::NotReady, "n1"), (Kind::DiskLow, "n3")]);
    }

    #[test]
    fn agreement_on_a_leader_does_not_prove_a_quorum() {
        let nodes = vec![node("n1", "leader", "n1", 3), node("n2", "follower", "n1", 3)];
        let health = Health::judge(
            nodes,
            &[Err(NodeError("timeout".to_owned())), Err(NodeError("timeout".to_owned()))],
        );
        assert_eq!((health.has_quorum, health.leader.as_str()), (false, ""));
        assert_eq!(claims(&health), [("no-quorum", ""), ("follower", "")]);
    }
}
