//! Reads a node's whole history.

use cluster_tests::{Cluster, LONG};
use sandkeeper_client::v1;
use tokio::time::timeout;

/// All events of a node, from the first revision to the current one.
pub async fn events(cluster: &Cluster, node: usize) -> Vec<v1::Event> {
    let client = cluster.client_of(&[node]);
    let last = client.capacity(v1::ReadOptions::default()).await.unwrap().revision;
    let mut watch = client.watch(1, v1::EventFilter::default());
    let mut events = Vec::new();
    while (events.len() as u64) < last {
        events.extend(timeout(LONG, watch.next()).await.unwrap().unwrap().events);
    }
    assert!(events.iter().map(|event| event.revision).eq(1..=events.len() as u64), "the history has gaps");
    events
}
