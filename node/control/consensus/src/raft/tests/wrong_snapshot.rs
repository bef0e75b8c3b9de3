//! A snapshot whose state does not match the history. Only debug builds can create one.

use sandkeeper_control_log::raft_types::{LogId, StoredMembership, Vote};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use sandkeeper_proto::internal::SnapshotChunk;
use sandkeeper_statemachine::State;
use test_lives::world::World;
use tonic::Code;

use super::rig::Site;
use crate::history::checkpoints::Checkpoints;
use crate::raft::codec;
use crate::raft::snapshots::{self, SnapshotHeader};
use crate::raft::transfer::{Announcement, TransferHead};
use crate::replica::View;

/// A node that accepted this snapshot could never start again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_a_corrupt_state_is_refused() {
    let mut world = World::with_agent();
    world.create_strong("web");
    let mut state = State::new();
    for applied in &world.entries {
        state.apply(applied, applied.decided_term);
    }
    state.corrupt_one_record().unwrap();
    let view =
        View { state, applied: Some(LogId::new(1.into(), 40)), membership: StoredMembership::default() };
    let directory = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(directory.path()).unwrap();
    let file = snapshots::write(&store, &view, &Checkpoints::default()).unwrap();
    let meta = SnapshotHeader::read(&file).unwrap().meta;
    let announcement = Announcement { meta, length: file.length(), digest: file.digest() };
    let head = codec::encode(&TransferHead { vote: Vote::new_committed(1, 9), announcement });
    let data = file.read_chunk(0, usize::MAX).await.unwrap();

    let receiver = Site::new("receiver", None);
    let running = receiver.start().await;
    let mut client = running.node.peers().client(&receiver.address().to_string(), None).unwrap();
    let whole = SnapshotChunk { head, offset: 0, data, last: true };
    let refused = client.install_snapshot(futures::stream::iter([whole])).await.unwrap_err();
    assert_eq!(refused.code(), Code::DataLoss, "{refused}");
    running.stop().await;
    assert_eq!(receiver.start().await.revision(), 0);
}
