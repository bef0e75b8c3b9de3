//! This node's identity as its peers see it, and its cluster.

use std::sync::{Mutex, OnceLock, PoisonError};

use sandkeeper_control_log::raft_types::{Member, NodeId};
use sandkeeper_statemachine::CLUSTER_VERSION;

use super::fatal::FatalFault;

/// This node's data directory belongs to a different cluster than its peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node belongs to cluster {ours}, but its peer belongs to cluster {theirs}; one of them has the wrong address \
     or data directory"
)]
pub struct OtherCluster {
    /// The cluster of this node.
    pub ours: String,
    /// The cluster of the peer.
    pub theirs: String,
}

/// This node. The cluster's id is learned once, and never changes.
#[derive(Debug)]
pub struct LocalNode {
    /// Its Raft node id.
    pub node_id: NodeId,
    /// Its membership record.
    pub member: Member,
    /// How many nodes it waits for before it forms a cluster; 0 if it forms none.
    pub bootstrap_expect: u64,
    /// Whether it is to stay a learner.
    pub non_voter: bool,
    /// The newest version of the cluster's history that it reads.
    pub reads_version: u32,
    cluster_id: OnceLock<String>,
    secrets_key_id: Mutex<String>,
    /// Why it must stop.
    pub fatal: FatalFault,
}

impl LocalNode {
    /// Records the id of the key with which it encrypts secrets, for its peers to ask.
    pub fn set_secrets_key_id(&self, id: String) {
        *self.secrets_key_id.lock().unwrap_or_else(PoisonError::into_inner) = id;
    }

    pub(crate) fn secrets_key_id(&self) -> String {
        self.secrets_key_id.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// A node that knows its cluster's id if it has been a member before.
    pub fn new(node_id: NodeId, member: Member, bootstrap_expect: u64, cluster_id: Option<String>) -> Self {
        let known = OnceLock::new();
        if let Some(id) = cluster_id {
            known.get_or_init(|| id);
        }
        Self {
            node_id,
            member,
            bootstrap_expect,
            non_voter: false,
            reads_version: CLUSTER_VERSION,
            secrets_key_id: Mutex::default(),
            cluster_id: known,
            fatal: FatalFault::default(),
        }
    }

    /// Limits the cluster version that this node reads.
    #[must_use]
    pub fn up_to_version(self, version: u32) -> Self {
        Self { reads_version: self.reads_version.min(version), ..self }
    }

    /// The cluster's id, once it is known.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.get().map(String::as_str)
    }

    /// Learns the cluster's id from the state. True if it was not known before.
    ///
    /// # Errors
    /// If another one is known.
    pub fn learn_cluster_id(&self, id: &str) -> Result<bool, OtherCluster> {
        let mut learned = false;
        let known = self.cluster_id.get_or_init(|| {
            learned = true;
            id.to_owned()
        });
        if known == id {
            Ok(learned)
        } else {
            Err(OtherCluster { ours: known.clone(), theirs: id.to_owned() })
        }
    }

    /// Checks a peer's cluster id. New nodes, which have none yet, are accepted.
    ///
    /// # Errors
    /// If both are known and differ.
    pub fn check_cluster_id(&self, theirs: &str) -> Result<(), OtherCluster> {
        match self.cluster_id() {
            Some(ours) if ours != theirs => {
                Err(OtherCluster { ours: ours.to_owned(), theirs: theirs.to_owned() })
            }
            _ => Ok(()),
        }
    }
}

/// The newest cluster version that a peer can read, given the version that it reports.
pub fn readable_version(reported: u32) -> u32 {
    // Peers report their version from version 3 on.
    if reported == 0 { 2 } else { reported }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_id_is_learned_once() {
        let node = LocalNode::new(1, Member::default(), 0, None);
        assert!(node.check_cluster_id("a").is_ok(), "a new node refuses nobody");
        assert_eq!(node.learn_cluster_id("a"), Ok(true));
        assert_eq!(node.learn_cluster_id("a"), Ok(false));
        let other = OtherCluster { ours: "a".to_owned(), theirs: "b".to_owned() };
        assert_eq!(node.learn_cluster_id("b"), Err(other.clone()));
        assert_eq!(node.check_cluster_id("b"), Err(other));
        assert_eq!(node.cluster_id(), Some("a"));
    }
}
