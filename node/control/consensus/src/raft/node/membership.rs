//! Membership changes. The leader performs them; every other node forwards the request to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use sandkeeper_control_log::raft_types::{Member, NodeId, TypeConfig};
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::internal::ChangeMembershipRequest;
use sandkeeper_proto::internal::change_membership_request::Change;
use sandkeeper_telemetry::audit;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::RaftNode;
use crate::raft::peers::reason;

/// A learner is promoted to voter once it lags by at most this many entries.
pub(in crate::raft) const MAX_LAG: u64 = 1000;
/// Pause before another attempt while leadership changes hands.
const FLUX_PAUSE: Duration = Duration::from_millis(50);
/// A change fails after this long without a leader, whatever its deadline.
const FLUX_TIMEOUT: Duration = Duration::from_secs(30);
/// Marks a forwarded request, so that two nodes that do not know the leader cannot bounce it back and forth.
pub(in crate::raft) const FORWARDED_KEY: &str = "sandkeeper-passed-on";

/// Marks a status that is about the joining node, not the responding one.
const UNREACHABLE_KEY: &str = "sandkeeper-unreachable";

/// Why a membership was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The request is not valid.
    #[error("{0}")]
    Refused(String),
    /// There is not enough disk space.
    #[error("{0}")]
    NoRoom(String),
    /// There is no such member.
    #[error("{0}")]
    NotFound(String),
    /// The joining node is unreachable. A node retries its own request to join; an operator gets the error.
    #[error("{0}")]
    Unreachable(String),
    /// The change did not complete in time. A retry continues where it stopped.
    #[error("{0}")]
    Unavailable(String),
}

impl From<MembershipError> for Status {
    fn from(error: MembershipError) -> Self {
        let text = error.to_string();
        match error {
            MembershipError::Refused(_) => Self::failed_precondition(text),
            MembershipError::NoRoom(_) => Self::resource_exhausted(text),
            MembershipError::NotFound(_) => Self::not_found(text),
            MembershipError::Unavailable(_) => Self::unavailable(text),
            MembershipError::Unreachable(_) => {
                let mut status = Self::unavailable(text);
                status.metadata_mut().insert(UNREACHABLE_KEY, MetadataValue::from_static("1"));
                status
            }
        }
    }
}

/// How one attempt at a change failed.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// A retry would fail in the same way.
    Failed(MembershipError),
    /// Leadership is changing, or another change is in progress. A retry can succeed.
    InFlux(String),
    /// The connection to the leader broke, so the change may have been made.
    Lost(String),
}

impl From<MembershipError> for AttemptError {
    fn from(error: MembershipError) -> Self {
        Self::Failed(error)
    }
}

impl From<AttemptError> for Status {
    fn from(error: AttemptError) -> Self {
        match error {
            AttemptError::Failed(error) => error.into(),
            AttemptError::InFlux(text) | AttemptError::Lost(text) => Self::aborted(text),
        }
    }
}

type Changed = Result<(), MembershipError>;
pub(crate) type Attempted = Result<(), AttemptError>;

fn unavailable(text: impl Into<String>) -> MembershipError {
    MembershipError::Unavailable(text.into())
}

fn in_flux(text: impl Into<String>) -> AttemptError {
    AttemptError::InFlux(text.into())
}

fn timed_out() -> MembershipError {
    unavailable("the change did not complete in time; try again to resume it")
}

/// Writes a change of the membership to the audit log. It has no principal, because a node may have asked for it.
fn audit_change(change: &str, member: &Member) {
    audit::log("membership", audit::Outcome::Allowed, None, |line| {
        line.add("change", change).add("member", &member.name).add("peer_address", &member.peer_address);
    });
}

impl RaftNode {
    /// Adds the node with peer address `address` as a learner, and promotes it once it has caught up, unless it is a
    /// non-voter. For an existing member, updates its addresses and completes any unfinished step.
    ///
    /// # Errors
    /// If the node does not respond, belongs to another cluster, or has a taken name, or if the deadline passes.
    pub async fn add_member(&self, address: &str, deadline: Instant) -> Changed {
        self.change(Change::Add(address.to_owned()), deadline).await
    }

    /// Removes a member by name or id. A leader transfers leadership before it is removed.
    ///
    /// # Errors
    /// If there is no such member, it is the last voter, or the deadline passes.
    pub async fn remove_member(&self, name_or_id: &str, deadline: Instant) -> Changed {
        self.change(Change::Remove(name_or_id.to_owned()), deadline).await
    }

    /// Transfers leadership to a member, by name or id. `None` selects the one with the longest log.
    ///
    /// # Errors
    /// If it is no voter, or does not take over by the deadline.
    pub async fn transfer_leader(&self, to: Option<&str>, deadline: Instant) -> Changed {
        self.change(Change::Transfer(to.unwrap_or_default().to_owned()), deadline).await
    }

    /// Retries a change until it succeeds or fails permanently.
    pub(in crate::raft) async fn change(&self, change: Change, deadline: Instant) -> Changed {
        let mut in_flux_since = Instant::now();
        let mut lost = false;
        loop {
            let began = Instant::now();
            let attempted = self.attempt(&change, deadline, false).await;
            lost |= matches!(attempted, Err(AttemptError::Lost(_)));
            match attempted {
                Ok(()) => return Ok(()),
                // The attempt whose response was lost has removed the member.
                Err(AttemptError::Failed(MembershipError::NotFound(_)))
                    if lost && matches!(change, Change::Remove(_)) =>
                {
                    return Ok(());
                }
                Err(AttemptError::Failed(error)) => return Err(error),
                // A retry without a target would move leadership a second time.
                Err(AttemptError::Lost(why)) if matches!(&change, Change::Transfer(to) if to.is_empty()) => {
                    return Err(unavailable(why));
                }
                Err(AttemptError::InFlux(why) | AttemptError::Lost(why)) => {
                    // There was a leader all this time: catching up can be slow.
                    if began.elapsed() > FLUX_TIMEOUT / 2 {
                        in_flux_since = Instant::now();
                    }
                    let settled = deadline.min(in_flux_since + FLUX_TIMEOUT);
                    if timeout_at(settled, sleep(FLUX_PAUSE)).await.is_err() {
                        return Err(unavailable(why));
                    }
                }
            }
        }
    }

    /// Performs the change as the leader, or forwards it to the leader once.
    pub(in crate::raft) async fn attempt(
        &self,
        change: &Change,
        deadline: Instant,
        is_forwarded: bool,
    ) -> Attempted {
        if self.leads() {
            let work = async {
                match change {
                    Change::Add(address) => self.add_as_leader(address, deadline).await,
                    Change::Remove(target) => self.remove_as_leader(target, deadline).await,
                    Change::Transfer(target) => self.transfer_as_leader(target, deadline).await,
                }
            };
            return timeout_at(deadline, work).await.unwrap_or_else(|_| Err(timed_out().into()));
        }
        if is_forwarded {
            return Err(in_flux("the presumed leader is not the leader"));
        }
        self.forward_change(change.clone(), deadline).await
    }

    /// Requests a snapshot, and returns once openraft has accepted the request.
    ///
    /// # Errors
    /// If nothing is applied yet, there is not enough disk space, or Raft has stopped.
    pub async fn trigger_snapshot(&self) -> Changed {
        if self.replica().view().applied.is_none() {
            return Err(MembershipError::Refused("there is nothing to snapshot yet".to_owned()));
        }
        let space = self.inner.snapshots.check_disk_space(&self.inner.space);
        space.map_err(|error| MembershipError::NoRoom(error.to_string()))?;
        self.inner.raft.trigger().snapshot().await.map_err(|fatal| unavailable(fatal.to_string()))
    }

    /// Whether no snapshot goes as far as this index, and none is being made.
    pub fn lacks_snapshot(&self, index: Option<u64>) -> bool {
        let snapshots = &self.inner.snapshots;
        // Read first: a finished snapshot is recorded before the flag is cleared.
        let is_building = snapshots.is_building();
        let made = snapshots.newest().and_then(|newest| newest.meta.last_log_id).map(|id| id.index());
        !is_building && made < index
    }

    /// Returns once this node leads. Never returns if Raft has stopped.
    pub(in crate::raft) async fn until_it_leads(&self) {
        let mut server = self.inner.raft.server_metrics();
        while !self.leads() {
            if server.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Whether openraft considers this node the leader.
    pub(in crate::raft) fn leads(&self) -> bool {
        self.inner.raft.server_metrics().borrow_watched().state.is_leader()
    }

    async fn forward_change(&self, change: Change, deadline: Instant) -> Attempted {
        if let Some(why) = self.outside() {
            return Err(unavailable(why).into());
        }
        let (leader, member) = self.leader().ok_or_else(|| in_flux("no leader is known"))?;
        if leader == self.inner.local.node_id {
            return Err(in_flux("this node is gaining or losing the leadership"));
        }
        let mut client = self
            .inner
            .peers
            .client(&member.peer_address, Some(leader))
            .map_err(|error| unavailable(error.to_string()))?;
        let mut request = Request::new(ChangeMembershipRequest { change: Some(change) });
        request.metadata_mut().insert(FORWARDED_KEY, 1.into());
        let left = deadline.saturating_duration_since(Instant::now());
        request.set_timeout(left);
        match timeout(left, client.change_membership(request)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(match status.code() {
                Code::FailedPrecondition => MembershipError::Refused(status.message().to_owned()).into(),
                Code::NotFound => MembershipError::NotFound(status.message().to_owned()).into(),
                Code::Aborted => in_flux(status.message()),
                Code::Unavailable if status.metadata().contains_key(UNREACHABLE_KEY) => {
                    MembershipError::Unreachable(status.message().to_owned()).into()
                }
                _ => {
                    let text = format!("the leader, {member}: {}", reason(&status));
                    // The connection failed, not the change. The leader may have died, and will be replaced.
                    if std::error::Error::source(&status).is_some() {
                        AttemptError::Lost(text)
                    } else {
                        unavailable(text).into()
                    }
                }
            }),
            Err(_) => Err(timed_out().into()),
        }
    }

    async fn add_as_leader(&self, address: &str, deadline: Instant) -> Attempted {
        let described = self.describe_peer(address).await.map_err(|why| {
            let leader = &self.inner.local.member.name;
            MembershipError::Unreachable(format!(
                "the leader, {leader}, cannot reach the new node at {address}: {why}; check that the node is running \
                 and that this is its peer address"
            ))
        })?;
        self.refuse_copy(self.members(), described.node_id, &described.peer_address).await?;
        let one_at_a_time = self.inner.membership.lock().await;
        let non_voter = described.non_voter;
        let (id, member) = self.admissible(address, described)?;
        let known = self.members().get(&id).cloned();
        if known.as_ref().is_some_and(|known| *known != member) {
            mark(Mark::MemberAddressRecorded);
            tracing::info!(node = %member, "updated the addresses of a member");
            let set = ChangeMembers::SetNodes(BTreeMap::from([(id, member.clone())]));
            self.inner.peers.note_address(id, &member.peer_address);
            self.edit_nodes(set, deadline).await?;
            audit_change("moved", &member);
        }
        // Finish a change that an earlier leader left incomplete. Until then, a majority of the old voters is needed
        // too.
        if self.voters().contains(&id) && !self.is_joint() {
            return Ok(());
        }
        if known.is_none() {
            tracing::info!(node = %member, "adding a node as a learner");
            self.prefer_snapshot().await;
            self.edit_nodes(ChangeMembers::AddNodes(BTreeMap::from([(id, member.clone())])), deadline)
                .await?;
            audit_change("added", &member);
        }
        // Catching up may take minutes, and must not block other changes.
        drop(one_at_a_time);
        self.wait_caught_up(id, deadline).await?;
        if non_voter && !self.voters().contains(&id) {
            mark(Mark::NonVoterJoined);
            tracing::info!(node = %member, "the non-voter has caught up");
            return Ok(());
        }
        let _one_at_a_time = self.inner.membership.lock().await;
        let promote = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        outcome(self.inner.raft.change_membership(promote, true).await)?;
        mark(Mark::LearnerPromoted);
        tracing::info!(node = %member, "promoted the node to voter");
        audit_change("promoted", &member);
        Ok(())
    }

    async fn wait_caught_up(&self, id: NodeId, deadline: Instant) -> Attempted {
        let mut changes = self.inner.raft.metrics();
        loop {
            // Only a leader has replication metrics.
            let (leads, lag) = {
                let now = changes.borrow_and_update();
                let matched = now.replication.as_ref().and_then(|all| *all.get(&id)?);
                let last = now.last_log_index.unwrap_or(0);
                (now.replication.is_some(), matched.map(|log_id| last.saturating_sub(log_id.index())))
            };
            if !leads {
                return Err(in_flux("leadership changed while the node was catching up"));
            }
            if !self.members().contains_key(&id) {
                return Err(MembershipError::Refused(
                    "the node was removed while it was catching up".to_owned(),
                )
                .into());
            }
            if lag.is_some_and(|lag| lag <= MAX_LAG) {
                return Ok(());
            }
            tokio::select! {
                changed = changes.changed() => changed.map_err(|_| unavailable("this node is stopping"))?,
                () = sleep_until(deadline) => return Err(unavailable(match lag {
                    Some(lag) => format!("the node is a learner and is {lag} entries behind; try again"),
                    None => "the node is a learner and has not responded yet; try again".to_owned(),
                }).into()),
            }
        }
    }

    async fn remove_as_leader(&self, target: &str, deadline: Instant) -> Attempted {
        // Lock first: the checks below must still hold when the voter is removed.
        let _one_at_a_time = self.inner.membership.lock().await;
        let (id, member) = self.find_member(target)?;
        let voters = self.voters();
        if voters.contains(&id) && voters.len() == 1 {
            return Err(MembershipError::Refused("the last voter cannot be removed".to_owned()).into());
        }
        if voters.contains(&id) {
            self.check_majority_without(id).await?;
        }
        if id == self.inner.local.node_id {
            return self.hand_over_before_removal(deadline).await;
        }
        let ids = BTreeSet::from([id]);
        if voters.contains(&id) {
            outcome(self.inner.raft.change_membership(ChangeMembers::RemoveVoters(ids), false).await)?;
        } else {
            self.edit_nodes(ChangeMembers::RemoveNodes(ids), deadline).await?;
        }
        tracing::info!(node = %member, "a member was removed");
        audit_change("removed", &member);
        Ok(())
    }

    /// Transfers leadership and fails the attempt, so that the next leader performs the removal. A leader that removes itself
    /// can leave the group without one (openraft #2091).
    async fn hand_over_before_removal(&self, deadline: Instant) -> Attempted {
        self.hand_over(deadline).await.map_err(MembershipError::Unavailable)?;
        Err(in_flux("the leader transferred its leadership before being removed"))
    }

    /// Adds or removes a learner, or changes a member's addresses. The caller holds the membership lock.
    async fn edit_nodes(&self, edit: ChangeMembers<NodeId, Member>, deadline: Instant) -> Attempted {
        // A membership stays joint if a leader fails in the middle of a voter change. Finish that change first: a later
        // promotion would keep the removed voter as a learner, or make this leader remove itself.
        if let [_, .., target] = &self.voter_sets()[..] {
            if !target.contains(&self.inner.local.node_id) {
                return self.hand_over_before_removal(deadline).await;
            }
            let finish = ChangeMembers::AddVoterIds(BTreeSet::new());
            outcome(self.inner.raft.change_membership(finish, false).await)?;
        }
        outcome(self.inner.raft.change_membership(edit, true).await)
    }

    /// Refuses to remove a voter if the remaining ones have no reachable majority. A removal takes effect on the leader as soon
    /// as it is written, needs that majority to commit, and cannot be undone.
    async fn check_majority_without(&self, removed: NodeId) -> Result<(), MembershipError> {
        let me = self.inner.local.node_id;
        let voters = self.voters();
        let left = self.members().into_iter().filter(|(id, _)| *id != removed && voters.contains(id));
        let asked = left.map(|(id, member)| async move {
            let is_reachable = id == me || self.describe_member(id, &member).await.is_ok();
            (member.name, is_reachable)
        });
        let responses = join_all(asked).await;
        let silent: Vec<_> = responses
            .iter()
            .filter(|(_, is_reachable)| !is_reachable)
            .map(|(name, _)| name.as_str())
            .collect();
        if 2 * silent.len() < responses.len() {
            return Ok(());
        }
        Err(MembershipError::Refused(format!(
            "of the {} voters that would remain, {} cannot be reached, so the cluster would lose its quorum. Bring \
             the unreachable voters back first, or remove them instead (if a majority is permanently lost, see \
             docs/operate/recovery.md)",
            responses.len(),
            silent.join(" and ")
        )))
    }

    pub(in crate::raft) fn find_member(&self, name_or_id: &str) -> Result<(NodeId, Member), MembershipError> {
        let members = self.members();
        let found = members
            .into_iter()
            .find(|(id, member)| member.name == name_or_id || id.to_string() == name_or_id);
        found.ok_or_else(|| MembershipError::NotFound(format!("no member has the name or id {name_or_id:?}")))
    }

    /// All members, voters and learners, in the newest membership that this node's log has.
    pub fn members(&self) -> BTreeMap<NodeId, Member> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    /// The members with a vote.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.inner.raft.server_metrics().borrow_watched().membership_config.voter_ids().collect()
    }

    /// Whether the membership is between two sets of voters.
    fn is_joint(&self) -> bool {
        self.voter_sets().len() > 1
    }

    /// The sets of voters: one, or the old and the new one while the membership is joint.
    fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.inner.raft.server_metrics();
        metrics.borrow_watched().membership_config.membership().get_joint_config().clone()
    }
}

type Written = Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

fn outcome(written: Written) -> Attempted {
    match written {
        Ok(_) => Ok(()),
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => Err(match error {
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
                in_flux(error.to_string())
            }
            _ => MembershipError::Refused(error.to_string()).into(),
        }),
        // Each change is idempotent, so another attempt finds what this one did.
        Err(RaftError::APIError(error)) => Err(in_flux(error.to_string())),
        Err(RaftError::Fatal(fatal)) => Err(unavailable(fatal.to_string()).into()),
    }
}
