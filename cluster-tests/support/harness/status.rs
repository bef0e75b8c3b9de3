//! The log position and digests of nodes, to show that an operation changed nothing.

use std::time::Duration;

use crate::{Cluster, eventually};

/// The log position and digests of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Its name.
    pub node: String,
    /// The index of its last log entry.
    pub last_log_index: u64,
    /// The revision of its state.
    pub revision: u64,
    /// The digest of all events.
    pub history_digest: String,
    /// The digest of all records.
    pub state_digest: String,
}

impl Cluster {
    /// Waits until the running nodes have applied the same log completely, and returns their status.
    pub async fn settled_status(&self) -> Vec<NodeStatus> {
        self.settled_status_of(&self.running()).await
    }

    /// Like [`Self::settled_status`], for the given nodes.
    pub async fn settled_status_of(&self, nodes: &[usize]) -> Vec<NodeStatus> {
        eventually("the nodes have applied all of one log", || async {
            let mut found: Vec<NodeStatus> = Vec::new();
            for index in nodes {
                let client = self.client_of(&[*index]).with_deadline(Duration::from_secs(5));
                let status = client.status().await.map_err(|error| error.to_string())?;
                if status.applied_index != status.last_log_index {
                    let (applied, last) = (status.applied_index, status.last_log_index);
                    return Err(format!("n{index} has applied {applied} of {last}"));
                }
                found.push(NodeStatus {
                    node: self.nodes[*index].name.clone(),
                    last_log_index: status.last_log_index,
                    revision: status.header.unwrap_or_default().revision,
                    history_digest: status.history_digest,
                    state_digest: status.state_digest,
                });
            }
            let same = found.windows(2).all(|pair| pair[0].last_log_index == pair[1].last_log_index);
            if same { Ok(found) } else { Err(format!("{found:?}")) }
        })
        .await
    }
}
