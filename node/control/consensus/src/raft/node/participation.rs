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
pub(super) struct Participation {
    joining: bool,
    /// Whether it has applied a membership that contains it.
    added: bool,
    removed: bool,
}

impl Participation {
    fn refusal(self) -> Option<&'static str> {
        if self.removed { Some(REMOVED) } else { (self.joining && !self.added).then_some(JOINING) }
    }
}

impl RaftNode {
    /// Whether this node was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.inner.participation.borrow().removed
    }

    /// Why this node is outside the cluster, if it is.
    pub fn outside(&self) -> Option<&'static str> {
        self.inner.participation.borrow().refusal()
    }

    /// Why this node's state is no copy of the cluster's, not even an old one. A removed node has one.
    pub fn lacks_state(&self) -> Option<&'static str> {
        let participation = *self.inner.participation.borrow();
        let is_empty = || self.replica().look(|view| view.state.cluster().is_none());
        (!participation.removed && (participation.refusal().is_some() || is_empty())).then_some(JOINING)
    }

    /// Returns the reason once this node is outside the cluster. Its state may then not advance, so waits must end.
    pub async fn until_outside(&self) -> &'static str {
        let mut participation = self.inner.participation.subscribe();
        loop {
            if let Some(refusal) = participation.borrow_and_update().refusal() {
                return refusal;
            }
            // The sender lives as long as `self`.
            let _ = participation.changed().await;
        }
    }

    /// Returns whether this is a change.
    pub(super) fn set_removed(&self, removed: bool) -> bool {
        self.inner
            .participation
            .send_if_modified(|now| std::mem::replace(&mut now.removed, removed) != removed)
    }

    /// Records whether this node waits to be added to a cluster. This has no effect once it has applied its addition.
    pub(in crate::raft) fn set_joining(&self, joining: bool) {
        self.inner
            .participation
            .send_if_modified(|now| std::mem::replace(&mut now.joining, joining) != joining);
    }
}

/// Lets the node serve once it has applied its own addition, with or without a vote. It has then caught up with what the
/// cluster had committed at that time.
pub(super) async fn watch(node: RaftNode) {
    let mut memberships = node.replica().memberships();
    let id = node.local().node_id;
    if memberships.wait_for(|applied| applied.get_node(&id).is_some()).await.is_ok() {
        node.inner.participation.send_modify(|now| now.added = true);
    }
}
