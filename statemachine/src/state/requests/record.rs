//! Request records, which give callers exactly-once semantics.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::encoding::digest_of;
use crate::state::{Sandbox, State};
use crate::values::ids::{
    AgentId, Digest, Label, MAX_REQUEST_ID_BYTES, RequestId, Revision, SandboxId, SandboxName, StreamKey,
    Timestamp,
};

/// A request id with its scope: the sandbox's namespace, or the scope of agent requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestKey {
    /// None: requests about agents and the cluster.
    pub namespace: Option<Label>,
    /// The id.
    pub id: RequestId,
}

/// The record of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// A digest of the command's canonical form.
    pub digest: [u8; 16],
    /// Its retention in nanoseconds, from which `ends` is computed.
    pub retention: i64,
    /// When it may be pruned. None while its sandbox is in the state.
    pub ends: Option<Timestamp>,
    /// Its result.
    pub result: RequestResult,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestResult {
    /// It created, changed or terminated this sandbox.
    Sandbox {
        /// Its id.
        id: SandboxId,
        /// Its name.
        name: SandboxName,
        /// Its create timestamp.
        created: Timestamp,
        /// The revision of the request's first event.
        revision: Revision,
    },
    /// It created a sandbox that failed to start and was rolled back.
    RolledBack {
        /// Why the sandbox failed.
        reason: String,
    },
    /// It was about this agent.
    Agent(AgentId),
    /// It removed this agent.
    AgentRemoved {
        /// The agent.
        agent: AgentId,
        /// The number of allocations that were released.
        released: u64,
    },
    /// It created a batch of sandboxes.
    Batch(Box<RememberedBatch>),
    /// It was about the volume or volume snapshot with this id.
    Volume(uuid::Uuid),
    /// It has no result to repeat.
    Done,
    /// It was about this template.
    Template(SandboxName),
}

/// The record of a batch of creates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RememberedBatch {
    /// The revision of its first event.
    pub revision: Revision,
    /// In the order of the request, and of their create timestamps.
    pub sandboxes: Arc<[BatchSandbox]>,
    /// The digest of `sandboxes`, so that they are hashed once.
    pub digest: Digest,
    /// How many of them are in the state.
    pub live: u32,
}

/// A sandbox of a batch. Its namespace is that of the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchSandbox {
    /// Its id.
    pub id: SandboxId,
    /// Its name.
    pub name: Label,
    /// Its create timestamp.
    pub created: Timestamp,
}

impl RememberedBatch {
    /// Creates the record for sandboxes that are all in the state.
    pub(crate) fn new(revision: Revision, sandboxes: Arc<[BatchSandbox]>) -> Self {
        let live = u32::try_from(sandboxes.len()).expect("limits keep batches small");
        let digest = digest_of(&sandboxes);
        Self { revision, sandboxes, digest, live }
    }

    /// Whether the digest matches its sandboxes, and `live` does not exceed their number.
    pub(crate) fn is_consistent(&self) -> bool {
        self.digest == digest_of(&self.sandboxes) && self.live as usize <= self.sandboxes.len()
    }
}

impl RequestResult {
    /// Whether the request created this sandbox.
    pub(crate) fn has_created(&self, sandbox: &Sandbox) -> bool {
        match self {
            Self::Sandbox { id, .. } => *id == sandbox.id,
            Self::Batch(batch) => {
                let found = batch.sandboxes.binary_search_by_key(&sandbox.created, |one| one.created);
                found.is_ok_and(|at| batch.sandboxes[at].id == sandbox.id)
            }
            Self::RolledBack { .. }
            | Self::Agent(_)
            | Self::AgentRemoved { .. }
            | Self::Volume(_)
            | Self::Template(_)
            | Self::Done => false,
        }
    }

    /// How many requests it counts as.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Batch(batch) => batch.sandboxes.len(),
            _ => 1,
        }
    }
}

impl State {
    /// The result of a remembered request, including a create in a stream.
    pub fn remembered_result(&self, key: &RequestKey) -> Option<RequestResult> {
        match key.id {
            RequestId::Stream { .. } => self.result_of(key).cloned(),
            _ => self.requests.get(key).map(|record| record.result),
        }
    }

    /// Like [`Self::remembered_result`], but a reference, which takes memory: see [`Self::request`].
    pub fn result_of(&self, key: &RequestKey) -> Option<&RequestResult> {
        match (&key.id, &key.namespace) {
            (RequestId::Stream { client, sequence }, Some(namespace)) => {
                let stream = StreamKey { namespace: namespace.clone(), client: *client };
                self.stream_answer(&stream, *sequence).map(|answer| &answer.result)
            }
            _ => self.request(key).map(|record| &record.result),
        }
    }
}

impl RequestRecord {
    /// Whether a record from a snapshot is consistent, and its id is within the limit.
    pub(crate) fn is_consistent(&self, key: &RequestKey) -> bool {
        match (&key.id, &self.result) {
            (RequestId::Text(text), _) if text.len() > MAX_REQUEST_ID_BYTES => false,
            (_, RequestResult::Batch(batch)) => batch.is_consistent(),
            _ => true,
        }
    }

    pub(crate) fn digest(&self, key: &RequestKey) -> Digest {
        let RememberedBatch { revision, digest, live, .. } = match &self.result {
            RequestResult::Batch(batch) => &**batch,
            _ => return digest_of(&("request", key, self)),
        };
        digest_of(&("batch", key, self.digest, self.retention, self.ends, (revision, digest, live)))
    }
}
