//! Whether this node is part of its cluster. One that is not refuses reads and commands at once, so that callers use
//! another node instead of waiting for their deadline.

use super::RaftNode;

/// The error message of a removed node.
pub const REMOVED: &str =
    "this node was removed from the cluster; stop it, or clear its data directory to let it join again";
/// The error message of a node that is joining.
const JOINING: &str = "this node is still joining the cluster; use another node";

/// The reasons why a node may be outside its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Standing {
    joining: bool,
    removed: bool,
}

impl Standing {
    fn refusal(self) -> Option<&'static str> {
        if self.removed { Some(REMOVED) } else { self.joining.then_some(JOINING) }
    }
}

impl RaftNode {
    /// Whether this node was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.inner.standing.borrow().removed
    }

    /// Why this node is outside the cluster, if it is.
    pub(crate) fn outside(&self) -> Option<&'static str> {
        self.inner.standing.borrow().refusal()
    }

    /// Returns the reason once this node is outside the cluster. Its state may then not advance, so waits must end.
    pub(crate) async fn until_outside(&self) -> &'static str {
        let mut standing = self.inner.standing.subscribe();
        loop {
            if let Some(refusal) = standing.borrow_and_update().refusal() {
                return refusal;
            }
            // The sender lives as long as `self`.
            let _ = standing.changed().await;
        }
    }

    /// Returns whether this is a change.
    pub(super) fn set_removed(&self, removed: bool) -> bool {
        self.inner.standing.send_if_modified(|now| std::mem::replace(&mut now.removed, removed) != removed)
    }

    /// Records that this node waits to be added to a cluster, unless it has already applied its own addition.
    pub(in crate::raft) fn begin_joining(&self) {
        self.set_joining(self.replica().membership().get_node(&self.local().node_id).is_none());
    }

    /// Runs `entering`, which may call [`Self::begin_joining`]. The node serves again when it has applied its own
    /// addition, even if it has no vote yet, or when `entering` ends.
    pub(in crate::raft) async fn while_entering<T>(&self, entering: impl Future<Output = T>) -> T {
        let (mut memberships, id) = (self.replica().memberships(), self.local().node_id);
        let added = async {
            // An error means that the node is stopping.
            let _ = memberships.wait_for(|applied| applied.get_node(&id).is_some()).await;
            self.set_joining(false);
            std::future::pending().await
        };
        let entered = tokio::select! {
            entered = entering => entered,
            never = added => never,
        };
        self.set_joining(false);
        entered
    }

    fn set_joining(&self, joining: bool) {
        self.inner.standing.send_if_modified(|now| std::mem::replace(&mut now.joining, joining) != joining);
    }
}
