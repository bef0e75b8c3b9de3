//! The identity of a snapshot, and its file name.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::raft_types::LogId;

const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".sk";

/// Identifies a snapshot by the last log id that it includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotId {
    /// The index of the last entry that it includes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
}

impl From<LogId> for SnapshotId {
    fn from(id: LogId) -> Self {
        Self { index: id.index, term: id.leader_id.term }
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{}", self.index, self.term)
    }
}

impl SnapshotId {
    pub(super) fn file_name(self) -> String {
        format!("{PREFIX}{self}{SUFFIX}")
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        let (index, term) = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once('-')?;
        Some(Self { index: index.parse().ok()?, term: term.parse().ok()? })
    }
}
