//! Where the control nodes are, for the agents: so that one that joins later has their sessions before it leads.

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::raft_types::StoredMembership;
use crate::replica::Replica;

/// The API addresses of all members, now and whenever they change; and the task that follows them until `stop`.
pub fn follow(
    replica: &Replica,
    stop: CancellationToken,
) -> (watch::Receiver<Vec<String>>, impl Future<Output = ()> + Send + 'static) {
    let mut memberships = replica.memberships();
    let (sender, members) = watch::channel(addresses(&memberships.borrow_and_update()));
    let task = async move {
        // An error: the state machine has ended.
        while let Some(Ok(())) = stop.run_until_cancelled(memberships.changed()).await {
            let changed = addresses(&memberships.borrow_and_update());
            sender.send_if_modified(|known| {
                let news = *known != changed;
                *known = changed;
                news
            });
        }
    };
    (members, task)
}

fn addresses(membership: &StoredMembership) -> Vec<String> {
    membership.nodes().map(|(_, member)| member.api_address.clone()).collect()
}
