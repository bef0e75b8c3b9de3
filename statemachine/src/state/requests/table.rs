//! The table of remembered requests.
//!
//! A request is *open* while a sandbox that it created exists, and *finished* once its retention has begun. Finished
//! requests number the request rate times the retention, and never change, so they are [packed](super::packing).

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::packing::{pack, pack_id, unpack, unpack_id};
use crate::limits::{MAX_REQUEST_TABLE_BYTES, MAX_REQUESTS};
use crate::state::collections::expiry_tree::{ExpiryTree, Item};
use crate::state::{RequestKey, RequestRecord, RequestResult, State};
use crate::values::ids::{Label, RequestId, Timestamp};
use crate::version::REQUEST_BYTES_SINCE;

/// The memory of an open request, or of a stream's response.
const OPEN_BYTES: usize = 320;
/// The memory of each further sandbox of an open batch.
const BATCH_SANDBOX_BYTES: usize = 96;
/// A finished request's part of the tree's nodes and of the allocator's rounding.
const TREE_BYTES: usize = 24;

/// Request records, ordered by key.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestTable {
    /// None of them is empty.
    scopes: OrdMap<Option<Label>, Scope>,
    /// The earliest expiry of each scope that has finished requests.
    expiries: OrdSet<(Timestamp, Option<Label>)>,
    size: Size,
}

/// The requests of one namespace, or those about agents and the cluster.
#[derive(Clone, Debug, Default)]
struct Scope {
    /// Records are behind an `Arc`, because tree nodes are half empty and are copied on write.
    open: OrdMap<RequestId, Arc<RequestRecord>>,
    finished: ExpiryTree<RequestRecord>,
    size: Size,
}

/// The size of some records. It does not depend on the shape of a tree, so all replicas agree on it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Size {
    records: usize,
    /// See [`RequestResult::weight`].
    weight: usize,
    bytes: usize,
}

impl Size {
    fn open(weight: usize) -> Self {
        Self { records: 1, weight, bytes: OPEN_BYTES + weight.saturating_sub(1) * BATCH_SANDBOX_BYTES }
    }

    fn finished(result: &RequestResult, item: Item<'_>) -> Self {
        Self { records: 1, weight: result.weight(), bytes: item.bytes() + TREE_BYTES }
    }

    fn replace(&mut self, old: Self, new: Self) {
        self.records = self.records + new.records - old.records;
        self.weight = self.weight + new.weight - old.weight;
        self.bytes = self.bytes + new.bytes - old.bytes;
    }
}

impl Scope {
    fn take(&mut self, key: &RequestKey) -> Option<(RequestRecord, Size)> {
        // `remove` copies a path of the tree even if it finds nothing.
        if self.open.contains_key(&key.id) {
            let record = Arc::unwrap_or_clone(self.open.remove(&key.id)?);
            let size = Size::open(record.result.weight());
            return Some((record, size));
        }
        let id = pack_id(&key.id);
        let item = self.finished.get(&id)?;
        let record = unpack(key.namespace.as_ref(), item);
        let size = Size::finished(&record.result, item);
        self.finished.set(&id, None);
        Some((record, size))
    }

    /// Adds a record whose key is not in use.
    fn add(&mut self, key: &RequestKey, record: RequestRecord) -> Size {
        let Some(expires) = record.ends else {
            let size = Size::open(record.result.weight());
            self.open.insert(key.id.clone(), Arc::new(record));
            return size;
        };
        let id = pack_id(&key.id);
        let value = pack(key.namespace.as_ref(), &record);
        let item = Item { key: &id, expires, value: &value };
        self.finished.set(&id, Some(item));
        Size::finished(&record.result, item)
    }
}

impl RequestTable {
    pub(crate) fn len(&self) -> usize {
        self.size.records
    }

    pub(crate) fn len_in(&self, namespace: &Label) -> usize {
        self.size_in(namespace).records
    }

    fn size_in(&self, namespace: &Label) -> Size {
        self.scopes.get(&Some(namespace.clone())).map_or_default(|scope| scope.size)
    }

    pub(crate) fn get_open(&self, key: &RequestKey) -> Option<&RequestRecord> {
        Some(self.scopes.get(&key.namespace)?.open.get(&key.id)?)
    }

    pub(crate) fn get(&self, key: &RequestKey) -> Option<RequestRecord> {
        self.get_open(key).cloned().or_else(|| {
            let item = self.scopes.get(&key.namespace)?.finished.get(&pack_id(&key.id))?;
            Some(unpack(key.namespace.as_ref(), item))
        })
    }

    /// All records, by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (RequestKey, RequestRecord)> {
        self.scopes.iter().flat_map(|(namespace, scope)| {
            let mut open = scope.open.iter().peekable();
            let mut finished = scope.finished.items().map(|item| (unpack_id(item.key), item)).peekable();
            std::iter::from_fn(move || {
                let next_open = open.next_if(|(id, _)| finished.peek().is_none_or(|(other, _)| *id < other));
                let (id, record) = match next_open {
                    Some((id, record)) => (id.clone(), RequestRecord::clone(record)),
                    None => finished.next().map(|(id, item)| (id, unpack(namespace.as_ref(), item)))?,
                };
                Some((RequestKey { namespace: namespace.clone(), id }, record))
            })
        })
    }

    /// When the first retention ends.
    pub(crate) fn next_expiry(&self) -> Option<Timestamp> {
        self.expiries.get_min().map(|(time, _)| *time)
    }

    /// The first request that may be forgotten at `now`, by expiry and then by key. Applying depends on this order.
    pub(crate) fn first_expired(&self, now: Timestamp) -> Option<RequestKey> {
        let (_, namespace) = self.expiries.get_min().filter(|(time, _)| *time <= now)?;
        let item = self.scopes.get(namespace)?.finished.first_to_expire()?;
        Some(RequestKey { namespace: namespace.clone(), id: unpack_id(item.key) })
    }

    /// Inserts, replaces or removes a record, and returns the old one.
    fn set(&mut self, key: &RequestKey, record: Option<RequestRecord>) -> Option<RequestRecord> {
        let scope = self.scopes.entry(key.namespace.clone()).or_default();
        let before = scope.finished.next_expiry();
        let (old, removed) = scope.take(key).unzip();
        let added = record.map(|record| scope.add(key, record));
        for size in [&mut scope.size, &mut self.size] {
            size.replace(removed.unwrap_or_default(), added.unwrap_or_default());
        }
        let after = scope.finished.next_expiry();
        if scope.size.records == 0 {
            self.scopes.remove(&key.namespace);
        }
        if before != after {
            if let Some(time) = before {
                self.expiries.remove(&(time, key.namespace.clone()));
            }
            self.expiries.extend(after.map(|time| (time, key.namespace.clone())));
        }
        old
    }

    /// Counts records that do not exist. Inserting millions would take too long.
    #[cfg(test)]
    pub(crate) fn inflate(&mut self, namespace: &str, records: usize, bytes: usize) {
        let scope = self.scopes.entry(namespace.parse().ok()).or_default();
        for size in [&mut scope.size, &mut self.size] {
            size.replace(Size::default(), Size { records, weight: records, bytes });
        }
    }
}

/// Tables with the same records may have trees of different shapes.
#[cfg(test)]
impl PartialEq for RequestTable {
    fn eq(&self, other: &Self) -> bool {
        let same = |(mine, theirs): (&Scope, &Scope)| {
            (mine.size, &mine.open) == (theirs.size, &theirs.open)
                && mine.finished.items().eq(theirs.finished.items())
        };
        (self.size, &self.expiries) == (other.size, &other.expiries)
            && self.scopes.keys().eq(other.scopes.keys())
            && self.scopes.values().zip(other.scopes.values()).all(same)
    }
}

impl State {
    /// A remembered request. This keeps it and its neighbours unpacked in memory, which [`Self::remembered_result`] avoids.
    pub fn request(&self, key: &RequestKey) -> Option<&RequestRecord> {
        self.requests.get_open(key).or_else(|| {
            let finished = &self.requests.scopes.get(&key.namespace)?.finished;
            finished.get_decoded(&pack_id(&key.id), |item| unpack(key.namespace.as_ref(), item))
        })
    }

    /// How many requests are remembered. A batch counts once per sandbox, and stream responses count too.
    pub fn request_count(&self) -> usize {
        self.requests.size.weight + self.stream_answer_count
    }

    /// About how much memory the remembered requests take.
    pub fn request_bytes(&self) -> usize {
        self.requests.size.bytes + self.stream_answer_count * OPEN_BYTES
    }

    /// The part of [`Self::request_bytes`] that belongs to a namespace.
    pub(crate) fn request_bytes_in(&self, namespace: &Label) -> usize {
        self.requests.size_in(namespace).bytes + self.stream_answers_in(namespace).sum::<usize>() * OPEN_BYTES
    }

    /// The size of the request table, and its limit. Both are in bytes, but in requests before cluster version 17.
    pub fn request_table_usage(&self) -> (usize, usize) {
        if self.cluster_version() < REQUEST_BYTES_SINCE {
            (self.request_count(), MAX_REQUESTS)
        } else {
            (self.request_bytes(), MAX_REQUEST_TABLE_BYTES)
        }
    }

    /// What a new request about this many sandboxes adds to [`Self::request_table_usage`].
    pub(crate) fn request_cost(&self, sandboxes: usize) -> usize {
        if self.cluster_version() < REQUEST_BYTES_SINCE { sandboxes } else { Size::open(sandboxes).bytes }
    }

    /// A copy for a reader that holds it for long and reads no requests. A busy cluster rewrites the whole request table
    /// within a minute, so each full copy would soon have a table of its own.
    #[must_use]
    pub fn without_requests(&self) -> Self {
        Self { requests: RequestTable::default(), ..self.clone() }
    }

    /// Inserts or replaces a request's record. Returns whether it is new.
    pub(crate) fn put_request(&mut self, key: &RequestKey, record: RequestRecord) -> bool {
        self.sum.add(|| record.digest(key));
        let old = self.requests.set(key, Some(record));
        if let Some(old) = &old {
            self.sum.remove(|| old.digest(key));
        }
        old.is_none()
    }

    /// Forgets a request.
    pub(crate) fn remove_request(&mut self, key: &RequestKey) {
        if let Some(old) = self.requests.set(key, None) {
            self.sum.remove(|| old.digest(key));
        }
    }
}
