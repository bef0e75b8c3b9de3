//! Tells agents the control nodes' addresses, so that a new node has their sessions before it becomes leader.

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_control_log::raft_types::StoredMembership;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Returns a watch of all members' API addresses, and the task that updates it until `stop`.
pub fn follow(
    replica: &Replica,
    stop: CancellationToken,
) -> (watch::Receiver<Vec<String>>, impl Future<Output = ()> + Send + 'static) {
    let mut memberships = replica.memberships();
    let (sender, members) = watch::channel(addresses(&memberships.borrow_and_update()));
    let task = async move {
        // An error means that the state machine has stopped.
        while let Some(Ok(())) = stop.run_until_cancelled(memberships.changed()).await {
            let changed = addresses(&memberships.borrow_and_update());
            sender.send_if_modified(|known| {
                let is_modified = *known != changed;
                *known = changed;
                is_modified
            });
        }
    };
    (members, task)
}

fn addresses(membership: &StoredMembership) -> Vec<String> {
    membership.nodes().map(|(_, member)| member.api_address.clone()).collect()
}
