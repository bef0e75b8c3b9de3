//! How a new node enters a cluster: it forms one with other new nodes, or joins an existing one.
//!
//! A cluster is formed once. Nodes started with `--bootstrap-expect N` look for each other. A node knows the whole
//! membership when it sees exactly N uninitialized nodes, including itself, that all expect N. The node with the lowest
//! id initializes Raft with all N, and the others wait, so there is only one first entry (openraft #1535). More than N
//! nodes are rejected as a configuration error, because two groups could form. A node that is not among the N nodes
//! listed in `--join` only joins.

mod announce;
mod locate;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::errors::{Fatal, InitializeError, RaftError};
use sandkeeper_control_log::raft_types::{Member, NodeId, TypeConfig};
use sandkeeper_proto::internal::change_membership_request::Change;
use sandkeeper_proto::internal::{ChangeMembershipRequest, DescribeResponse};
use tokio::time::{sleep, timeout};

use super::admission::check_claim;
use super::local_node::LocalNode;
use super::node::RaftNode;
use super::node::copy_check::CopyError;
use super::node::lookup::describe_all;
use super::node::removal::is_missing;
use super::peers::reason;

pub use self::announce::announce_addresses;
pub use self::locate::locate_members;

/// The pause between discovery rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// How often to check for the leader's log before concluding that it goes to another node.
const LOG_ARRIVAL_ROUNDS: u32 = 20;
/// An unchanged status is logged again after this many rounds, to show that the node is alive.
const REPORT_ROUNDS: u32 = 40;
/// Joining includes catching up.
const JOIN_TIMEOUT: Duration = Duration::from_mins(10);
/// Before this cluster version, the leader may be one that promotes every learner.
const NON_VOTERS_VERSION: u32 = 18;

/// A configuration error that keeps a node from entering any cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// It is configured neither to form nor to join a cluster.
    #[error("this node is new and needs --bootstrap-expect or --join")]
    NoWay,
    /// It expects other nodes, but has no addresses for them.
    #[error("this node expects {0} nodes, but has no --join address")]
    NobodyToAsk(u64),
    /// Names must be unique.
    #[error("two nodes have the name {name:?}: the one at {first}, and the one at {second}")]
    SameName {
        /// The name.
        name: String,
        /// The address of one node.
        first: String,
        /// The address of the other.
        second: String,
    },
    /// Two groups could form.
    #[error("found {found} new nodes, but expected {expected}: {nodes}")]
    TooMany {
        /// The number of nodes found.
        found: usize,
        /// The number of nodes expected.
        expected: u64,
        /// The nodes found.
        nodes: String,
    },
    /// The cluster rejected the node.
    #[error("the cluster refused this node: {0}")]
    Refused(String),
    /// Raft has stopped.
    #[error("Raft stopped: {0}")]
    Stopped(String),
}

impl From<CopyError> for BootstrapError {
    fn from(error: CopyError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// How a node came into its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entered {
    /// It was already a member.
    Restarted,
    /// The node formed the cluster, or was made a member by the node that did.
    Formed,
    /// The node joined the cluster, and has a vote unless it is a non-voter.
    Joined,
}

/// The result of one discovery round.
#[derive(Debug, Default)]
struct Discovery {
    /// The others that responded, by node id.
    nodes: BTreeMap<NodeId, DescribeResponse>,
    /// Addresses without a usable node, and the reason.
    silent: Vec<(String, String)>,
}

/// Returns once the node is in a cluster. Its peer service must already be running. Drop the future to cancel.
///
/// # Errors
/// If it can't come into any; see [`BootstrapError`].
pub async fn enter(node: &RaftNode, join: &[String]) -> Result<Entered, BootstrapError> {
    let entered = form_or_join(node, join).await?;
    if node.local().non_voter && node.voters().contains(&node.local().node_id) {
        tracing::warn!(
            "this node has a vote despite --non-voter; to give it up, remove the node from the cluster, and start it with \
             an empty data directory"
        );
    }
    Ok(entered)
}

/// Asks for a vote if this node turns out to be a learner after [`enter`] has returned. A new node that restarts before
/// its log has its own addition looks like a removed one until that entry arrives. Returns once it has its role, or is
/// a learner that was removed.
///
/// # Errors
/// If the cluster refuses the node.
pub async fn complete_join(node: &RaftNode) -> Result<(), BootstrapError> {
    let mut round = 0;
    while let JoinStatus::Between { membership, others, is_learner } = join_status(node).await? {
        if is_learner {
            let seen = discover(node, &others).await;
            if is_missing(node.local(), membership, seen.nodes.values()) {
                break;
            }
            let inside: Vec<_> = seen.nodes.values().filter(|other| other.initialized).collect();
            if let Some(member) = inside.get(round % inside.len().max(1))
                && let Err(JoinError::Refused(why)) =
                    join_through(node, member.node_id, &member.peer_address).await
            {
                return Err(BootstrapError::Refused(why));
            }
            round += 1;
        }
        sleep(ROUND_PAUSE).await;
    }
    Ok(())
}

async fn form_or_join(node: &RaftNode, join: &[String]) -> Result<Entered, BootstrapError> {
    node.not_a_copy().await?;
    let expect = node.local().bootstrap_expect;
    let at_start = join_status(node).await?;
    match at_start {
        JoinStatus::Member => {
            tracing::info!("this node is already a cluster member");
            return Ok(Entered::Restarted);
        }
        JoinStatus::New if expect == 0 && join.is_empty() => return Err(BootstrapError::NoWay),
        JoinStatus::New if expect > 1 && join.is_empty() => return Err(BootstrapError::NobodyToAsk(expect)),
        JoinStatus::Between { .. } | JoinStatus::New => {}
    }
    node.set_joining(expect == 0);
    let mut progress = StatusLog::default();
    let mut round = 0;
    loop {
        let now = join_status(node).await?;
        let known = if let JoinStatus::Between { others, .. } = &now { &others[..] } else { &[] };
        let seen = discover(node, &[join, known].concat()).await;
        match (join_status(node).await?, &at_start) {
            (JoinStatus::Member, JoinStatus::New) if node.local().non_voter => return Ok(Entered::Joined),
            (JoinStatus::Member, JoinStatus::New) => {
                tracing::info!("the cluster has formed");
                return Ok(Entered::Formed);
            }
            (JoinStatus::Member, _) => return Ok(Entered::Restarted),
            // A removed node does not rejoin by itself.
            (JoinStatus::Between { membership, .. }, JoinStatus::Between { .. })
                if is_missing(node.local(), membership, seen.nodes.values()) =>
            {
                return Ok(Entered::Restarted);
            }
            _ => {}
        }
        // While a cluster forms, no other node could serve a request, so this one lets it wait.
        node.set_joining(
            !may_form(node, join) || seen.nodes.values().any(|other| is_established(node.local(), other)),
        );
        // Ask a different member each round, because a removed or partitioned one cannot add nodes.
        let inside: Vec<_> = seen.nodes.values().filter(|other| other.initialized).collect();
        let turn = round % inside.len().max(1);
        round += 1;
        let is_too_old = |member: &&&DescribeResponse| member.active_cluster_version < NON_VOTERS_VERSION;
        if let Some(member) = inside.get(turn).filter(|member| node.local().non_voter && is_too_old(member)) {
            progress.log(format!(
                "a non-voter needs cluster version {NON_VOTERS_VERSION}, which {} does not have yet; upgrade every \
                 control node",
                member.name
            ));
        } else if let Some(member) = inside.get(turn) {
            tracing::info!(through = %member.name, "joining the cluster");
            match join_through(node, member.node_id, &member.peer_address).await {
                Ok(()) => {
                    // The leader dialled the address, so whichever node responds there is now a member.
                    if !await_first_entries(node).await? {
                        let address = &node.local().member.peer_address;
                        return Err(BootstrapError::Refused(format!(
                            "the leader found a different node at {address}, which this node advertises; give this \
                             node an address that the other nodes can reach (--listen-peer 0.0.0.0:7601 and \
                             --advertise-peer)"
                        )));
                    }
                    tracing::info!("this node has joined the cluster");
                    return Ok(Entered::Joined);
                }
                Err(JoinError::Refused(why)) => return Err(BootstrapError::Refused(why)),
                Err(JoinError::NotNow(why)) => {
                    progress
                        .log(format!("{} is in a cluster, but cannot add this node yet: {why}", member.name));
                }
            }
        } else if may_form(node, join) {
            match complete_membership(node.local(), expect, &seen)? {
                Some(members) if members.keys().next() == Some(&node.local().node_id) => {
                    initialize(node, members).await?;
                    return Ok(Entered::Formed);
                }
                Some(members) => progress.log(format!(
                    "found all {expect} nodes; waiting for {} to form the cluster",
                    members.values().next().map_or("", |member| &member.name)
                )),
                None => progress.log(waiting_text(node.local(), expect, &seen)),
            }
        } else if expect > 0 {
            progress.log(format!(
                "--join does not list this node, so it waits for the listed nodes to form a cluster; unreachable: [{}]",
                silent_text(&seen)
            ));
        } else {
            progress.log(format!("waiting for a member of the cluster: {}", silent_text(&seen)));
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// Whether a new node may be one of the first members. If `join` lists all of them and this node is not one, it could otherwise
/// stand in for one that is late, and two such nodes would form two clusters.
fn may_form(node: &RaftNode, join: &[String]) -> bool {
    let local = node.local();
    match local.bootstrap_expect {
        0 => false,
        1 => true,
        // The list may name only the other nodes, or name this one by another address.
        expect => {
            (join.len() as u64) < expect
                || join.contains(&local.member.peer_address)
                || node.inner.looked_up.load(Ordering::Relaxed)
        }
    }
}

/// Whether `other` is in a cluster, and not one that is just being formed with this node.
fn is_established(local: &LocalNode, other: &DescribeResponse) -> bool {
    !other.member_ids.is_empty() && (other.membership_index > 0 || !other.member_ids.contains(&local.node_id))
}

/// A node's membership status according to its own log.
enum JoinStatus {
    /// It has never been in a cluster.
    New,
    /// It has part of a cluster's log, but no vote in it. It is catching up, its join was interrupted by a leader
    /// failure, or it was removed.
    Between {
        /// The index of the newest membership that it knows.
        membership: u64,
        /// The addresses of the other members.
        others: Vec<String>,
        /// Whether that membership has this node.
        is_learner: bool,
    },
    /// It has a vote, or is a member that wants none.
    Member,
}

async fn join_status(node: &RaftNode) -> Result<JoinStatus, BootstrapError> {
    let me = node.local().node_id;
    let non_voter = node.local().non_voter;
    let stopped = |fatal: Fatal<TypeConfig>| BootstrapError::Stopped(fatal.to_string());
    if !node.inner.raft.is_initialized().await.map_err(stopped)? {
        return Ok(JoinStatus::New);
    }
    let found = node.inner.raft.with_raft_state(move |state| {
        let known = state.membership_state.effective();
        if known.voter_ids().any(|voter| voter == me) || (non_voter && known.get_node(&me).is_some()) {
            return JoinStatus::Member;
        }
        let others = known.nodes().filter(|(id, _)| **id != me);
        JoinStatus::Between {
            membership: known.log_id().map_or(0, |id| id.index()),
            others: others.map(|(_, other)| other.peer_address.clone()).collect(),
            is_learner: known.get_node(&me).is_some(),
        }
    });
    found.await.map_err(stopped)
}

/// Waits for the leader's log to arrive. A member that has lost its data is already in the membership when it asks.
async fn await_first_entries(node: &RaftNode) -> Result<bool, BootstrapError> {
    for _ in 0..LOG_ARRIVAL_ROUNDS {
        if !matches!(join_status(node).await?, JoinStatus::New) {
            return Ok(true);
        }
        sleep(ROUND_PAUSE).await;
    }
    Ok(false)
}

/// Describes every node at the addresses. A DNS name may resolve to several.
async fn discover(node: &RaftNode, join: &[String]) -> Discovery {
    let mut seen = Discovery::default();
    for (address, response) in describe_all(node, join).await {
        match response {
            // The list may contain this node's own address.
            Ok(other) if other.node_id == node.local().node_id => {}
            Ok(other) => match check_claim(&member_of(&other), None) {
                Err(why) if !other.initialized => seen.silent.push((address, why.to_string())),
                _ => {
                    seen.nodes.insert(other.node_id, other);
                }
            },
            Err(why) => seen.silent.push((address, why.to_string())),
        }
    }
    seen
}

fn member_of(described: &DescribeResponse) -> Member {
    Member {
        name: described.name.clone(),
        peer_address: described.peer_address.clone(),
        api_address: described.api_address.clone(),
    }
}

/// The full membership, if exactly the expected nodes were found.
fn complete_membership(
    local: &LocalNode,
    expect: u64,
    seen: &Discovery,
) -> Result<Option<BTreeMap<NodeId, Member>>, BootstrapError> {
    let others = seen.nodes.values().filter(|other| other.bootstrap_expect == expect);
    let mut members: BTreeMap<_, _> = others.map(|other| (other.node_id, member_of(other))).collect();
    members.insert(local.node_id, local.member.clone());
    check_names(&members)?;
    if members.len() as u64 > expect {
        let nodes: Vec<_> = members.values().map(ToString::to_string).collect();
        return Err(BootstrapError::TooMany {
            found: nodes.len(),
            expected: expect,
            nodes: nodes.join(", "),
        });
    }
    Ok((members.len() as u64 == expect).then_some(members))
}

fn check_names(members: &BTreeMap<NodeId, Member>) -> Result<(), BootstrapError> {
    let mut names: BTreeMap<&str, &Member> = BTreeMap::new();
    for member in members.values() {
        if let Some(first) = names.insert(&member.name, member) {
            return Err(BootstrapError::SameName {
                name: member.name.clone(),
                first: first.peer_address.clone(),
                second: member.peer_address.clone(),
            });
        }
    }
    Ok(())
}

async fn initialize(node: &RaftNode, members: BTreeMap<NodeId, Member>) -> Result<(), BootstrapError> {
    let names: Vec<_> = members.values().map(ToString::to_string).collect();
    tracing::info!(members = names.join(", "), "forming the cluster");
    match node.inner.raft.initialize(members).await {
        // `NotAllowed` means that another node or an earlier call has already initialized the cluster.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(BootstrapError::Stopped(error.to_string())),
    }
}

enum JoinError {
    Refused(String),
    NotNow(String),
}

/// Asks a member to add this node or update its addresses. The leader responds once this node has its role.
async fn join_through(node: &RaftNode, member: NodeId, address: &str) -> Result<(), JoinError> {
    let add = ChangeMembershipRequest { change: Some(Change::Add(node.local().member.peer_address.clone())) };
    let mut client = node
        .inner
        .peers
        .separate_client(address, member)
        .map_err(|error| JoinError::NotNow(error.to_string()))?;
    match timeout(JOIN_TIMEOUT, client.change_membership(add)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => {
            Err(JoinError::Refused(status.message().to_owned()))
        }
        Ok(Err(status)) => Err(JoinError::NotNow(reason(&status))),
        Err(_) => Err(JoinError::NotNow("timed out waiting for a response".to_owned())),
    }
}

fn waiting_text(local: &LocalNode, expect: u64, seen: &Discovery) -> String {
    let agreeing = seen.nodes.values().filter(|other| other.bootstrap_expect == expect).count() as u64;
    let mut text = format!("waiting for {} of {expect} nodes", expect.saturating_sub(agreeing + 1));
    let silent = silent_text(seen);
    if !silent.is_empty() {
        text = format!("{text}: {silent}");
    }
    for other in seen.nodes.values().filter(|other| other.bootstrap_expect != expect) {
        let name = &other.name;
        let theirs = other.bootstrap_expect;
        text = format!(
            "{text}; {name} ({}) expects {theirs} nodes, {} expects {expect}",
            other.peer_address, local.member.name
        );
    }
    text
}

fn silent_text(seen: &Discovery) -> String {
    let lines: Vec<_> = seen.silent.iter().map(|(address, why)| format!("{address} ({why})")).collect();
    lines.join(", ")
}

/// Logs status changes, and periodically repeats an unchanged status.
#[derive(Default)]
struct StatusLog {
    last_logged: String,
    rounds: u32,
}

impl StatusLog {
    fn log(&mut self, text: String) {
        self.rounds += 1;
        if text != self.last_logged || self.rounds >= REPORT_ROUNDS {
            tracing::info!("{text}");
            self.rounds = 0;
            self.last_logged = text;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(node_id: NodeId, name: &str, expect: u64) -> DescribeResponse {
        let peer_address = format!("{name}:7601");
        let api_address = format!("{name}:7600");
        DescribeResponse {
            node_id,
            name: name.to_owned(),
            peer_address,
            api_address,
            bootstrap_expect: expect,
            ..DescribeResponse::default()
        }
    }

    fn local() -> LocalNode {
        let member = Member { name: "a".to_owned(), ..Member::default() };
        LocalNode::new(5, member, 3, None)
    }

    fn seen(others: &[DescribeResponse]) -> Discovery {
        let nodes = others.iter().map(|other| (other.node_id, other.clone())).collect();
        let silent = vec![("127.0.0.1:7611".to_owned(), "connection refused".to_owned())];
        Discovery { nodes, silent }
    }

    #[test]
    fn a_cluster_is_established_unless_it_is_forming_with_this_node() {
        let established = |membership_index, member_ids: &[u64]| {
            let other = DescribeResponse {
                membership_index,
                member_ids: member_ids.to_vec(),
                ..described(1, "b", 3)
            };
            is_established(&local(), &other)
        };
        assert!(!established(0, &[]), "no cluster yet");
        assert!(!established(0, &[1, 2, 5]), "this node is a founder");
        assert!(established(0, &[1, 2, 3]), "it was founded without this node");
        assert!(established(9, &[1, 2, 5]), "this node was added later");
    }

    #[test]
    fn bootstrap_requires_nodes_that_expect_the_same_size() {
        let some = seen(&[described(1, "b", 3), described(2, "c", 5)]);
        assert_eq!(complete_membership(&local(), 3, &some), Ok(None));
        assert_eq!(
            waiting_text(&local(), 3, &some),
            "waiting for 1 of 3 nodes: 127.0.0.1:7611 (connection refused); c (c:7601) expects 5 nodes, a expects 3"
        );
        let all = seen(&[described(9, "b", 3), described(2, "c", 3)]);
        let members = complete_membership(&local(), 3, &all).unwrap().unwrap();
        assert_eq!(
            members.keys().copied().collect::<Vec<_>>(),
            [2, 5, 9],
            "the first of them forms the cluster"
        );
        let many = seen(&[described(1, "b", 3), described(2, "c", 3), described(3, "d", 3)]);
        assert!(matches!(
            complete_membership(&local(), 3, &many),
            Err(BootstrapError::TooMany { found: 4, .. })
        ));
        let twins = seen(&[described(1, "a", 3)]);
        assert!(matches!(complete_membership(&local(), 3, &twins), Err(BootstrapError::SameName { .. })));
    }
}
