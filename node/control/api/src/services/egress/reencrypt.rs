//! Encrypts stored values again, so that an old secrets key can be removed.
//!
//! Each value names its key, so the state itself is the progress: an interrupted rotation continues from any node.

use futures::future::join_all;
use sandkeeper_control_leader::secrets::Keys;
use sandkeeper_statemachine::{AccessCommand, Reencryption, Rejection, State};
use tonic::Status;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::rejected;

/// A command ends with the record that reaches one of these limits.
const BATCH_RECORDS: usize = 250;
const BATCH_BYTES: usize = 64 * 1024;
/// The most commands of one call, which must end within its deadline on a busy cluster.
const BATCHES: usize = 4;

impl Api {
    /// Encrypts some values again. Returns true if there were none.
    pub(super) async fn reencrypt(&self, call: &Call) -> Result<bool, Status> {
        let keys = self.secret_keys()?;
        self.require_same_key(keys.current_id()).await?;
        let batches =
            self.read(None, call.deadline).await?.scan(move |state| Ok(batches(&keys, state))).await?;
        let done = batches.is_empty();
        for batch in batches {
            self.change_access(call, None, AccessCommand::Reencrypt(batch)).await?;
        }
        Ok(done)
    }

    /// A member with another key could not decrypt as the leader, or would go on storing values under the old key.
    async fn require_same_key(&self, key: &str) -> Result<(), Status> {
        let raft = &self.parts().raft;
        let membership = raft.replica().membership();
        let others = membership.nodes().filter(|(id, _)| **id != raft.local().node_id);
        let others: Vec<_> = others.map(|(id, member)| (*id, member.clone())).collect();
        let asked = others.into_iter().map(|(id, member)| async move {
            let name = &member.name;
            match raft.describe_member(id, &member).await.map(|described| described.secrets_key_id) {
                Ok(other) if other == key => None,
                Ok(other) if other.is_empty() => Some(format!("{name} has no key")),
                Ok(other) => Some(format!("{name} encrypts with {other}")),
                Err(why) => Some(format!("{name} did not respond ({why})")),
            }
        });
        let problems: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        if problems.is_empty() {
            return Ok(());
        }
        Err(rejected(Rejection::FailedPrecondition(format!(
            "cannot encrypt the secrets with the key {key} of {}: {}; every control node must be running, with the new \
             key on the first line of its secrets key file",
            self.node_name(),
            problems.join(", ")
        ))))
    }
}

fn batches(keys: &Keys, state: &State) -> Vec<Vec<Reencryption>> {
    let mut records = state.sealed_records().filter_map(|record| keys.reencrypt(state, &record)).fuse();
    let next_batch = || {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_RECORDS && bytes < BATCH_BYTES {
            let Some(record) = records.next() else { break };
            bytes += record.text_bytes();
            batch.push(record);
        }
        (!batch.is_empty()).then_some(batch)
    };
    std::iter::from_fn(next_batch).take(BATCHES).collect()
}
