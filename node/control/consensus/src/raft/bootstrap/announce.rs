//! Records a member's new addresses after a restart.

use futures::future::join_all;
use tokio::time::sleep;

use super::{BootstrapError, JoinError, ROUND_PAUSE, StatusLog, join_through};
use crate::raft::node::RaftNode;
use crate::raft::node::describe::expect_node;
use crate::raft::node::removal::is_missing;

/// Reports this node's addresses if they differ from those in the membership. Retries until it succeeds.
///
/// # Errors
/// If the cluster refuses.
pub async fn announce_addresses(node: &RaftNode) -> Result<(), BootstrapError> {
    node.not_a_copy().await?;
    let local = node.local();
    let mut progress = StatusLog::default();
    let mut moved = false;
    loop {
        let members =
            node.effective_members().await.map_err(|fatal| BootstrapError::Stopped(fatal.to_string()))?;
        if members.get(&local.node_id).is_none_or(|known| *known == local.member) {
            if moved {
                tracing::info!(
                    address = local.member.peer_address,
                    "the cluster recorded this node's new address"
                );
            }
            return Ok(());
        }
        // The original may have started since. The leader checks this too, but there may be none.
        if moved {
            let checked = node.refuse_copy(members.clone(), local.node_id, &local.member.peer_address).await;
            checked.map_err(|error| BootstrapError::Refused(error.to_string()))?;
        }
        moved = true;
        let mut others = members.clone();
        others.remove(&local.node_id);
        let responses =
            join_all(others.iter().map(|(id, member)| node.describe_at_address_of(*id, member))).await;
        // A node that was removed while it was down does not rejoin by itself.
        if effective_index(node)
            .await?
            .is_some_and(|index| is_missing(local, index, responses.iter().flatten()))
        {
            return Ok(());
        }
        // The leader cannot reach this node at its old address, so this node may not know the leader and asks every member.
        // Another node at a member's address has no say.
        let others = others.iter().zip(responses).filter_map(|((id, member), response)| {
            expect_node(*id, &member.name, response).is_ok().then_some((*id, &member.peer_address))
        });
        let others: Vec<_> = others.collect();
        // A leader, or the only node of a restored cluster, has to record the address itself.
        let itself =
            (members.len() == 1 || node.leads()).then_some((local.node_id, &local.member.peer_address));
        let mut refused = None;
        let mut maybe_later = false;
        let mut notes = Vec::new();
        for (id, address) in itself.into_iter().chain(others) {
            let joined = tokio::select! {
                joined = join_through(node, id, address) => joined,
                // If this node becomes the leader, no other node can reach it.
                () = node.until_it_leads(), if id != local.node_id => {
                    refused = None;
                    break;
                }
            };
            match joined {
                // The next round sees the change, unless the leader has found another node at that address.
                Ok(()) => {
                    notes = vec![format!(
                        "reported this node's address {} to the cluster; waiting for confirmation. If none arrives, \
                         the leader finds a different node at that address: check --advertise-peer",
                        local.member.peer_address
                    )];
                    refused = None;
                    break;
                }
                Err(JoinError::Refused(why)) => {
                    notes.push(format!("this node's new address was refused by {address}: {why}"));
                    refused = Some(why);
                }
                Err(JoinError::NotNow(why)) => {
                    maybe_later = true;
                    notes.push(format!(
                        "the cluster has not recorded this node's new address yet: {address}: {why}"
                    ));
                }
            }
        }
        if !notes.is_empty() {
            progress.log(notes.join("; "));
        }
        if let Some(why) = refused.filter(|_| !maybe_later) {
            return Err(BootstrapError::Refused(why));
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// The index of the newest membership that this node knows.
async fn effective_index(node: &RaftNode) -> Result<Option<u64>, BootstrapError> {
    let index = node
        .inner
        .raft
        .with_raft_state(|state| state.membership_state.effective().log_id().map(|id| id.index()));
    index.await.map_err(|fatal| BootstrapError::Stopped(fatal.to_string()))
}
