//! Test helpers that create entries and measure disk usage.

#![allow(clippy::missing_panics_doc, clippy::unwrap_used, reason = "a panic is how a test reports")]

use std::fs;
use std::path::Path;

use sandkeeper_statemachine::{Actor, Entry, Event, EventKind, Header, Revision, Subject, Timestamp};
use uuid::Uuid;

/// An entry of `count` events that change only the revision. The first entry of a history starts with `ClusterCreated`,
/// as the state requires.
pub fn filler(base_revision: Revision, term: u64, count: usize) -> Entry {
    filler_of(0x5a, base_revision, term, count)
}

/// The same, of the cluster with this id.
pub fn filler_of(cluster: u128, base_revision: Revision, term: u64, count: usize) -> Entry {
    let events = (0..count).map(|i| event((base_revision == 0 && i == 0).then_some(cluster))).collect();
    let time = Timestamp(1_700_000_000_000_000_000 + base_revision.cast_signed() * 1000);
    Entry::new(base_revision, term, time, events)
}

fn event(cluster: Option<u128>) -> Event {
    let kind = match cluster {
        Some(id) => EventKind::ClusterCreated { cluster_id: Uuid::from_u128(id), cluster_version: 1 },
        None => EventKind::RequestsPruned { until: Timestamp(0), limit: 1 },
    };
    let header = Header {
        cause: None,
        actor: Actor::Leader,
        reason: "a test".to_owned(),
        request: None,
        subject: Subject::default(),
        previous: 0,
    };
    Event { header, kind }
}

/// The total size of all files below a directory, in bytes.
pub fn bytes_in(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let bytes = |entry: fs::DirEntry| match entry.metadata().unwrap() {
        metadata if metadata.is_dir() => bytes_in(&entry.path()),
        metadata => metadata.len(),
    };
    entries.map(bytes).sum()
}
