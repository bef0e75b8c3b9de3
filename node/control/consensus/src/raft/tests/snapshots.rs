//! Snapshots: made, loaded at a restart, sent to a node that is too far behind.

use openraft::storage::RaftLogStorage as _;
use sandkeeper_control_log::raft_types::{LogId, Vote};
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use sandkeeper_control_settings::Config;
use sandkeeper_proto::internal::{SnapshotChunk, SnapshotOffsetRequest};
use test_wait::eventually;
use tonic::Code;

use super::rig::{Running, Site, add_learner, all_equal, cluster, leader, write};
use crate::history::HistoryError;
use crate::raft::codec;
use crate::raft::transfer::{Announcement, TransferHead};

/// So few that a node that was down finds its missing entries purged.
const RETAINED: u64 = 20;

pub(super) async fn snapshot_and_purge(node: &Running) {
    node.node.trigger_snapshot().await.unwrap();
    eventually("the log is purged", || async {
        let status = node.node.status();
        let purged = status.purged?.index() + RETAINED + 1 >= status.snapshot?.index();
        purged.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_node_catches_up_by_snapshot() {
    let (sites, mut nodes) = cluster(3, |config| config.history_retain_entries = RETAINED).await;
    write(&nodes, 10).await;
    let away = (leader(&nodes).await + 1) % 3;
    nodes.remove(away).stop().await;
    let written = write(&nodes, 600).await;
    for node in &nodes {
        node.reaches(written).await;
        snapshot_and_purge(node).await;
    }
    nodes.insert(away, sites[away].start().await);
    all_equal(&nodes, written).await;
    let back = &nodes[away].node;
    eventually("openraft notes the snapshot", || async { back.status().snapshot }).await;
    let oldest = back.history().oldest_revision();
    assert!(oldest > 10, "{oldest}");
    let refused = back.history().read_here(1, usize::MAX).await.unwrap_err();
    assert_eq!(refused, HistoryError::Compacted { oldest });
    let last = write(&nodes, 5).await;
    all_equal(&nodes, last).await;
    assert!(!nodes[away].node.history().read(last, 1).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_snapshot_transfer_resumes() {
    let (sites, nodes) = cluster(1, |_| {}).await;
    write(&nodes, 50).await;
    nodes[0].node.trigger_snapshot().await.unwrap();
    let newest = || async { nodes[0].node.inner.snapshots.newest() };
    let snapshot = eventually("a snapshot", newest).await;
    let file = snapshot.snapshot;
    let announcement = Announcement { meta: snapshot.meta, length: file.length(), digest: file.digest() };
    let offset_request = SnapshotOffsetRequest { meta: codec::encode(&announcement) };
    let term = nodes[0].term().unwrap();
    let vote = Vote::new_committed(term, nodes[0].node.local().node_id);
    let head = codec::encode(&TransferHead { vote, announcement: announcement.clone() });

    let receiver = Site::new("receiver", None);
    let running = receiver.start().await;
    let mut client = nodes[0].node.peers().client(&receiver.address().to_string(), None).unwrap();
    assert_eq!(client.snapshot_offset(offset_request.clone()).await.unwrap().into_inner().offset, 0);
    let part = SnapshotChunk {
        head: head.clone(),
        offset: 0,
        data: file.read_chunk(0, 100).await.unwrap(),
        last: false,
    };
    let broken = client.install_snapshot(futures::stream::iter([part])).await.unwrap_err();
    assert_eq!(broken.code(), Code::Aborted, "{broken}");
    assert_eq!(client.snapshot_offset(offset_request.clone()).await.unwrap().into_inner().offset, 100);

    // A damaged remainder is discarded, and never becomes the state.
    let rest = file.read_chunk(100, usize::MAX).await.unwrap();
    let mut damaged = rest.to_vec();
    damaged[40] ^= 1;
    let chunk =
        |data: Vec<u8>| SnapshotChunk { head: head.clone(), offset: 100, data: data.into(), last: true };
    let refused = client.install_snapshot(futures::stream::iter([chunk(damaged)])).await.unwrap_err();
    assert_eq!(refused.code(), Code::DataLoss, "{refused}");
    assert_eq!(running.revision(), 0);
    assert_eq!(client.snapshot_offset(offset_request).await.unwrap().into_inner().offset, 0);

    let whole = SnapshotChunk { offset: 0, ..chunk(file.read_chunk(0, usize::MAX).await.unwrap().to_vec()) };
    client.install_snapshot(futures::stream::iter([whole])).await.unwrap();
    running.reaches(50).await;
    assert_eq!(running.digests(), nodes[0].digests());

    let mut forged = announcement;
    forged.meta.last_log_id = forged.meta.last_log_id.map(|id| LogId::new((term + 1).into(), id.index()));
    let head = codec::encode(&TransferHead { vote, announcement: forged });
    let forged = SnapshotChunk { head, ..Default::default() };
    let refused = client.install_snapshot(futures::stream::iter([forged])).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    drop(sites);
}

/// openraft skips a snapshot whose entries it knows as committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_skipped_snapshot_survives_the_loss_of_unflushed_entries() {
    let (_sites, mut nodes) = cluster(1, |_| {}).await;
    let site = Site::new("receiver", None);
    let receiver = site.start().await;
    add_learner(&nodes, &receiver).await;
    let flushed = *receiver.node.replica().membership().log_id();
    let written = write(&nodes, 50).await;
    receiver.reaches(written).await;

    let sender = nodes.remove(0);
    sender.node.trigger_snapshot().await.unwrap();
    let snapshot = eventually("a snapshot", || async { sender.node.inner.snapshots.newest() }).await;
    let (file, acknowledged) = (snapshot.snapshot, snapshot.meta.last_log_id);
    let announcement = Announcement { meta: snapshot.meta, length: file.length(), digest: file.digest() };
    let vote = Vote::new_committed(sender.term().unwrap(), sender.node.local().node_id);
    let head = codec::encode(&TransferHead { vote, announcement });
    let data = file.read_chunk(0, usize::MAX).await.unwrap();
    let mut client = sender.node.peers().client(&site.address().to_string(), None).unwrap();
    let whole = SnapshotChunk { head, offset: 0, data, last: true };
    client.install_snapshot(futures::stream::iter([whole])).await.unwrap();
    assert!(receiver.node.newest_snapshot().is_none(), "the snapshot was not skipped");
    let digests = sender.digests();
    sender.crash().await;
    receiver.stop().await;

    // A power cut loses the end of the log.
    let mut log = LogStore::open(&site.data_dir().join("log"), LogOptions::default()).unwrap();
    log.save_committed(flushed).await.unwrap();
    log.truncate_after(flushed).await.unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, flushed);
    log.shutdown().await.unwrap();

    let receiver = site.start().await;
    assert_eq!(receiver.digests(), digests);
    // Elections compare this log id.
    assert_eq!(receiver.node.inner.log.clone().get_log_state().await.unwrap().last_log_id, acknowledged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_reads_the_snapshot_and_the_log_after_it() {
    let (sites, nodes) = cluster(1, |_| {}).await;
    write(&nodes, 700).await;
    let snapshot_at = nodes[0].node.status().applied;
    nodes[0].node.trigger_snapshot().await.unwrap();
    eventually("a snapshot", async || nodes[0].node.status().snapshot == snapshot_at).await;
    let written = write(&nodes, 30).await;
    let before = nodes[0].digests();
    for node in nodes {
        node.stop().await;
    }
    let nodes = [sites[0].start().await];
    leader(&nodes).await;
    assert_eq!(nodes[0].digests(), before);
    // The whole log is present, and the snapshot's checkpoints index it.
    let history = nodes[0].node.history();
    assert_eq!(history.oldest_revision(), 1);
    for revision in [1, 257, 699, written] {
        let entries = history.read(revision, 1).await.unwrap();
        assert_eq!(entries[0].first_revision, revision);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_growth_triggers_a_snapshot() {
    let (_sites, nodes) = cluster(1, |config| config.snapshot_log_bytes = 10_000).await;
    let mut seen = None;
    for _ in 0..2 {
        seen = eventually("the next snapshot", || async {
            write(&nodes, 20).await;
            let snapshot = nodes[0].node.status().snapshot;
            (snapshot > seen).then_some(snapshot)
        })
        .await;
    }
}

/// A snapshot that fails stops the node; one for which there is no disk space waits, and the node goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_deferred_without_disk_space() {
    let settings = |config: &mut Config| {
        (config.snapshot_log_bytes, config.disk_low_water) = (1_000, Some(u64::MAX));
    };
    let (_sites, nodes) = cluster(1, settings).await;
    write(&nodes, 50).await;
    assert!(nodes[0].node.inner.snapshots.is_due(1_000));
    let refused = nodes[0].node.trigger_snapshot().await.unwrap_err().to_string();
    assert!(refused.contains("free, and a snapshot may need"), "{refused}");
    write(&nodes, 50).await;
    assert_eq!(nodes[0].node.status().snapshot, None);
}
