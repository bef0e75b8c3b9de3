//! The type configuration of openraft: log entries, members and log ids. Storage, history and consensus all build on it.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use sandkeeper_statemachine::{DecodeError, Entry as CoreEntry};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The id of a control node in the Raft group. It is drawn at random when the data directory is created and is never reused: a
/// reused id would let a wiped node vote twice (openraft #2002).
pub type NodeId = u64;

/// A control node, as the membership records it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's name, unique in the cluster.
    pub name: String,
    /// `host:port` where its peers reach it.
    pub peer_address: String,
    /// `host:port` where clients and agents reach it.
    pub api_address: String,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.peer_address)
    }
}

/// The payload of a Raft log entry: a [`CoreEntry`] that the leader encodes once. The log, the network and the followers pass
/// the same bytes on. The leader also keeps the decoded form, so it never decodes its own entries.
#[derive(Clone)]
pub struct EntryData {
    bytes: Bytes,
    decoded: Option<Arc<CoreEntry>>,
}

impl EntryData {
    /// Encodes a new entry from the decider.
    pub fn new(entry: CoreEntry) -> Self {
        Self { bytes: entry.encoded().clone(), decoded: Some(Arc::new(entry)) }
    }

    /// Wraps bytes read from the log or from a peer. They are decoded when they are applied.
    pub fn from_bytes(bytes: Bytes) -> Self {
        Self { bytes, decoded: None }
    }

    /// The encoded form, as stored in the log.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The approximate memory use, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.decoded.as_ref().map_or(self.bytes.len(), |entry| entry.memory_bytes())
    }

    /// Decodes the entry ahead of time, if possible, so that applying it is faster.
    #[must_use]
    pub fn into_decoded(self) -> Self {
        let decoded = self.entry().ok();
        Self { decoded, ..self }
    }

    /// The decoded entry.
    ///
    /// # Errors
    /// If the bytes are not an entry that this version can read.
    pub fn entry(&self) -> Result<Arc<CoreEntry>, DecodeError> {
        match &self.decoded {
            Some(entry) => Ok(Arc::clone(entry)),
            None => CoreEntry::decode(&self.bytes).map(Arc::new),
        }
    }
}

impl PartialEq for EntryData {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for EntryData {}

impl fmt::Debug for EntryData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntryData({} bytes)", self.bytes.len())
    }
}

impl fmt::Display for EntryData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

// openraft's `serde` feature requires these. The log and the network use their own formats.
impl Serialize for EntryData {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.bytes[..].serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for EntryData {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u8>::deserialize(deserializer).map(|bytes| Self::from_bytes(bytes.into()))
    }
}

/// The result of applying an entry, returned to its proposer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    /// Its events are in the history; `revision` is that of the state after them.
    Done {
        /// The revision after the entry.
        revision: u64,
    },
    /// The entry was decided on another state or in another term, and changed nothing.
    Skipped {
        /// The revision of the state, which did not move.
        revision: u64,
    },
    /// A Raft-internal entry (blank or membership).
    Internal,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done { revision } => write!(f, "done at revision {revision}"),
            Self::Skipped { revision } => write!(f, "skipped at revision {revision}"),
            Self::Internal => write!(f, "internal"),
        }
    }
}

openraft::declare_raft_types!(
    /// There is one leader per term (`leader_id_std`), so `decided_term` identifies exactly one decider.
    pub TypeConfig:
        D = EntryData,
        R = Applied,
        NodeId = NodeId,
        Node = Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

/// A log id of this type config.
pub type LogId = LogIdOf<TypeConfig>;
/// A vote of this type config.
pub type Vote = VoteOf<TypeConfig>;
/// A Raft log entry of this type config.
pub type LogEntry = EntryOf<TypeConfig>;
/// The membership, with the log id that set it.
pub type StoredMembership = StoredMembershipOf<TypeConfig>;

/// The name of a member, or its id if it is not a member.
pub fn name_of(membership: &StoredMembership, node: NodeId) -> String {
    membership.get_node(&node).map_or_else(|| node.to_string(), |member| member.name.clone())
}

/// openraft's metadata of a snapshot.
pub type SnapshotMeta = SnapshotMetaOf<TypeConfig>;
