//! Leadership transfer, at an operator's request or because the leader is stopping.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sandkeeper_control_log::raft_types::NodeId;
use tokio::time::{Instant, timeout, timeout_at};

use super::RaftNode;
use super::membership::{Attempted, MAX_LAG, MembershipError};
use crate::raft::leadership::metrics;

/// How long a transfer waits for its target to apply what the leader has applied. Writes continue meanwhile.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

impl RaftNode {
    pub(crate) async fn transfer_as_leader(&self, target: &str, deadline: Instant) -> Attempted {
        if self.voters().len() == 1 {
            let text = "cannot transfer leadership: this cluster has only one voter";
            return Err(MembershipError::Refused(text.to_owned()).into());
        }
        if target.is_empty() {
            return Ok(self.hand_over(deadline).await.map_err(MembershipError::Unavailable)?);
        }
        let (id, member) = self.find_member(target)?;
        if !self.voters().contains(&id) {
            return Err(MembershipError::Refused(format!(
                "{member} is not a voter, so it cannot become the leader"
            ))
            .into());
        }
        if id == self.local().node_id {
            return Ok(());
        }
        // A leader accepts no writes during a transfer, so an unfit target would stall the cluster until the next election.
        if let Err(why) = self.describe_member(id, &member).await {
            let text = format!("{member} is unreachable, so it cannot become the leader: {why}");
            return Err(MembershipError::Refused(text).into());
        }
        let lag = self.lag_of(id);
        if lag > MAX_LAG {
            let text = format!("{member} is {lag} entries behind; try again when it has caught up");
            return Err(MembershipError::Refused(text).into());
        }
        // A node that has just joined stores the log sooner than it applies it. It responds once it has reached the revision.
        let applied = self.digests_of(id, &member.peer_address, self.replica().revision(), deadline);
        if timeout(CATCH_UP_TIMEOUT, applied).await.is_err() || Instant::now() >= deadline {
            let text = format!("{member} has not applied the log yet; try again when it has caught up");
            return Err(MembershipError::Refused(text).into());
        }
        let leader = self.hand_over_to(id, deadline).await.map_err(MembershipError::Unavailable)?;
        if leader == id {
            return Ok(());
        }
        let name =
            self.members().get(&leader).map_or_else(|| leader.to_string(), |member| member.name.clone());
        Err(MembershipError::Unavailable(format!("{name} became the leader instead of {}", member.name))
            .into())
    }

    /// Transfers leadership to the voter with the longest log among those that responded recently. Does nothing if this node
    /// does not lead.
    ///
    /// # Errors
    /// Why no other node took over by `deadline`.
    pub async fn hand_over(&self, deadline: Instant) -> Result<(), String> {
        let metrics = metrics(&self.inner.raft);
        let Some(replication) = metrics.replication.filter(|_| metrics.state.is_leader()) else {
            return Ok(());
        };
        let voters = self.voters();
        let others = replication.iter().filter(|(id, _)| **id != metrics.id && voters.contains(id));
        // In an idle cluster, the log of a dead node is as long as the others.
        let heard = |id: &NodeId| *metrics.heartbeat.as_ref()?.get(id)?;
        match others.max_by_key(|(id, matched)| (**matched, heard(id))) {
            Some((id, _)) => self.hand_over_to(*id, deadline).await.map(|_| ()),
            None => Err("there is no other voter".to_owned()),
        }
    }

    /// How many entries a member lacks, as far as this leader knows.
    fn lag_of(&self, id: NodeId) -> u64 {
        let metrics = metrics(&self.inner.raft);
        let matched = metrics.replication.as_ref().and_then(|all| *all.get(&id)?);
        metrics.last_log_index.unwrap_or(0).saturating_sub(matched.map_or(0, |log_id| log_id.index()))
    }

    /// Returns the new leader.
    async fn hand_over_to(&self, to: NodeId, deadline: Instant) -> Result<NodeId, String> {
        let mut server = self.inner.raft.server_metrics();
        let me = self.local().node_id;
        let mut asked_in = None;
        loop {
            let (leader, term) = {
                let now = server.borrow_and_update();
                (now.current_leader, now.vote.leader_id.term)
            };
            match leader {
                Some(leader) if leader != me => return Ok(leader),
                // Ask again if this node was re-elected, perhaps right after the target.
                Some(_) if asked_in != Some(term) => {
                    asked_in = Some(term);
                    self.inner.transfer_target.announce(term);
                    let asked = self.inner.raft.trigger().transfer_leader(to).await;
                    asked.map_err(|fatal| fatal.to_string())?;
                }
                _ => {}
            }
            match timeout_at(deadline, server.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err("this node is stopping".to_owned()),
                Err(_) => return Err("no other node became the leader in time".to_owned()),
            }
        }
    }
}
