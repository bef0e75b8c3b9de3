//! The digests of this node and of others at a revision.

use sandkeeper_control_log::raft_types::NodeId;
use sandkeeper_proto::internal::{DigestRequest, DigestResponse};
use sandkeeper_statemachine::{DIGEST_FORM, Digest, Revision};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use super::node::RaftNode;
use super::peers::reason;
use crate::history::Digests;

/// Why a node's digests at a revision are unavailable. This does not imply a mismatch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoDigests {
    /// The node no longer has them. A newer revision may work.
    #[error("{0}")]
    Forgotten(String),
    /// The node did not respond. Another revision would not help.
    #[error("{0}")]
    Silent(String),
}

impl RaftNode {
    /// The digests of this node, once it has reached the revision.
    ///
    /// # Errors
    /// If it has not by `deadline`, or no longer knows them.
    pub async fn own_digests(&self, revision: Revision, deadline: Instant) -> Result<Digests, NoDigests> {
        let reached = self.replica().wait_revision(revision, deadline).await;
        reached.map_err(|error| NoDigests::Silent(error.to_string()))?;
        self.history().digests_at(revision).ok_or_else(|| {
            NoDigests::Forgotten(format!("the digests at revision {revision} are no longer retained"))
        })
    }

    /// The digests of another member of this cluster, once it has reached the revision.
    ///
    /// # Errors
    /// If it does not respond by `deadline`, is not that member, or computes its digests differently.
    pub async fn digests_of(
        &self,
        node: NodeId,
        address: &str,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Digests, NoDigests> {
        let client = self.peers().client(address, Some(node));
        let mut client = client.map_err(|error| NoDigests::Silent(error.to_string()))?;
        match timeout_at(deadline, client.digest(DigestRequest { revision })).await {
            Ok(Ok(response)) => read(&response.into_inner()),
            Ok(Err(status)) if status.code() == Code::OutOfRange => {
                Err(NoDigests::Forgotten(status.message().to_owned()))
            }
            Ok(Err(status)) => Err(NoDigests::Silent(reason(&status))),
            Err(_) => Err(NoDigests::Silent("timed out waiting for a response".to_owned())),
        }
    }
}

fn read(response: &DigestResponse) -> Result<Digests, NoDigests> {
    if response.form != DIGEST_FORM {
        let text =
            format!("its digests have format {}, but this node's have format {DIGEST_FORM}", response.form);
        return Err(NoDigests::Silent(text));
    }
    let digest = |bytes: &[u8]| {
        bytes.try_into().map(Digest).map_err(|_| NoDigests::Silent("it sent no digest".to_owned()))
    };
    Ok(Digests {
        revision: response.revision,
        history: digest(&response.history_digest)?,
        state: digest(&response.state_digest)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_digests_of_this_form_are_read() {
        let digest = |byte| vec![byte; 32].into();
        let response = DigestResponse {
            revision: 7,
            history_digest: digest(1),
            state_digest: digest(2),
            form: DIGEST_FORM,
        };
        let expected = Digests { revision: 7, history: Digest([1; 32]), state: Digest([2; 32]) };
        assert_eq!(read(&response), Ok(expected));
        let other = DigestResponse { form: DIGEST_FORM + 1, ..response.clone() };
        assert!(matches!(read(&other), Err(NoDigests::Silent(_))));
        let short = DigestResponse { state_digest: vec![2; 31].into(), ..response };
        assert!(matches!(read(&short), Err(NoDigests::Silent(_))));
    }
}
