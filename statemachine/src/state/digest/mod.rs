//! Incremental digests: a hash chain over the history, and a sum over the state's records.

pub(super) mod hashed;

use serde::{Deserialize, Serialize};

use crate::entry::Entry;
use crate::values::ids::Digest;

/// The version of the digest algorithm: which records count, and how they are encoded. Raise it if the same history
/// would get other digests, so that nodes of two versions do not report each other as corrupt. A new tagged field does
/// not raise it.
pub const DIGEST_FORM: u32 = 2;

/// The next link of the history chain. An entry without events adds no link, because replicas that have not applied it
/// are at the same revision and must have the same digest.
pub(crate) fn link(history: Digest, entry: &Entry) -> Digest {
    if entry.events.is_empty() { history } else { chain(history, entry.encoded()) }
}

/// Extends `history` with an encoded entry that was applied and has events.
pub fn chain(history: Digest, encoded: &[u8]) -> Digest {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&history.0);
    hasher.update(encoded);
    Digest(hasher.finalize().into())
}

/// The sum of all record digests, in four 64-bit lanes. It is order-independent, so changing a record costs two hashes.
/// It detects accidental divergence of replicas, and does not resist forgery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordSum([u64; 4]);

impl RecordSum {
    pub(crate) fn add(&mut self, digest: Digest) {
        self.each_lane(digest, u64::wrapping_add);
    }

    /// Adds another sum.
    pub(crate) fn add_all(&mut self, others: Self) {
        self.add(others.digest());
    }

    pub(crate) fn remove(&mut self, digest: Digest) {
        self.each_lane(digest, u64::wrapping_sub);
    }

    fn each_lane(&mut self, digest: Digest, op: impl Fn(u64, u64) -> u64) {
        for (lane, bytes) in self.0.iter_mut().zip(digest.0.as_chunks::<8>().0) {
            *lane = op(*lane, u64::from_le_bytes(*bytes));
        }
    }

    pub(crate) fn digest(self) -> Digest {
        let mut bytes = [0; 32];
        for (chunk, lane) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(self.0) {
            *chunk = lane.to_le_bytes();
        }
        Digest(bytes)
    }
}

/// The sum, if it is maintained. A decider's working copy and a state being replayed omit it, because hashing is half
/// the cost of applying.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeptSum(Option<RecordSum>);

impl Default for KeptSum {
    fn default() -> Self {
        Self(Some(RecordSum::default()))
    }
}

impl KeptSum {
    /// No sum is maintained.
    pub(crate) const NONE: Self = Self(None);

    /// Starts maintaining this sum.
    pub(crate) fn new(sum: RecordSum) -> Self {
        Self(Some(sum))
    }

    pub(crate) fn get(self) -> Option<RecordSum> {
        self.0
    }

    /// Adds a record's digest.
    pub(crate) fn add(&mut self, digest: impl FnOnce() -> Digest) {
        if let Some(sum) = &mut self.0 {
            sum.add(digest());
        }
    }

    /// Subtracts a record's digest.
    pub(crate) fn remove(&mut self, digest: impl FnOnce() -> Digest) {
        if let Some(sum) = &mut self.0 {
            sum.remove(digest());
        }
    }
}

/// A sum that is not maintained equals any other.
#[cfg(test)]
impl PartialEq for KeptSum {
    fn eq(&self, other: &Self) -> bool {
        self.0.zip(other.0).is_none_or(|(mine, theirs)| mine == theirs)
    }
}
