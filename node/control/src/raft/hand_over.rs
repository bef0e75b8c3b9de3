//! Leadership that is given to another node on purpose: because an operator wants it, or because the leader stops.

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout_at};

use super::leadership::metrics;
use super::membership::{Attempted, MAX_LAG, MembershipError};
use super::node::RaftNode;
use super::types::NodeId;

impl RaftNode {
    pub(super) async fn transfer_as_leader(&self, target: &str, deadline: Instant) -> Attempted {
        if self.voters().len() == 1 {
            let text = "this cluster has one node with a vote: there is no other one that could lead";
            return Err(MembershipError::Refused(text.to_owned()).into());
        }
        if target.is_empty() {
            return Ok(self.hand_over(deadline).await.map_err(MembershipError::Unavailable)?);
        }
        let (id, member) = self.find_member(target)?;
        if !self.voters().contains(&id) {
            return Err(MembershipError::Refused(format!("{member} has no vote, so it can't lead")).into());
        }
        if id == self.local().node_id {
            return Ok(());
        }
        // From when it hands over, a leader writes nothing any more; one that can't take over would stop the cluster until it is missed.
        let why = match self.describe_peer(&member.peer_address).await {
            Ok(there) if there.node_id == id => None,
            Ok(other) => Some(format!("{} answers there", other.name)),
            Err(why) => Some(why),
        };
        if let Some(why) = why {
            let text = format!("{member} can't be reached, so it can't lead: {why}");
            return Err(MembershipError::Refused(text).into());
        }
        let lag = self.lag_of(id);
        if lag > MAX_LAG {
            let text = format!("{member} lacks {lag} entries: ask again when it has caught up");
            return Err(MembershipError::Refused(text).into());
        }
        let leader = self.hand_over_to(id, deadline).await.map_err(MembershipError::Unavailable)?;
        if leader == id {
            return Ok(());
        }
        let name =
            self.members().get(&leader).map_or_else(|| leader.to_string(), |member| member.name.clone());
        Err(MembershipError::Unavailable(format!("{name} took over instead of {}", member.name)).into())
    }

    /// Hands leadership to the voter whose log is furthest, of those that answered last. Nothing to do if this node does not lead.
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
        // In a cluster without work the log of one that is dead is as long as all others.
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

    /// Returns who took over.
    async fn hand_over_to(&self, to: NodeId, deadline: Instant) -> Result<NodeId, String> {
        let mut server = self.inner.raft.server_metrics();
        let (me, mut asked_in) = (self.local().node_id, None);
        loop {
            let (leader, term) = {
                let now = server.borrow_and_update();
                (now.current_leader, now.vote.leader_id.term)
            };
            match leader {
                Some(leader) if leader != me => return Ok(leader),
                // Again, if this node was elected once more, perhaps right after the one that was to take over.
                Some(_) if asked_in != Some(term) => {
                    asked_in = Some(term);
                    self.inner.heir.name(term);
                    let asked = self.inner.raft.trigger().transfer_leader(to).await;
                    asked.map_err(|fatal| fatal.to_string())?;
                }
                _ => {}
            }
            match timeout_at(deadline, server.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err("this node is stopping".to_owned()),
                Err(_) => return Err("no other node took over in time".to_owned()),
            }
        }
    }
}
