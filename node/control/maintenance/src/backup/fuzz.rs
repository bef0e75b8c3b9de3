//! Fuzzes snapshots and backups.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use openraft::Membership;
use sandkeeper_control_consensus::history::checkpoints::Checkpoints;
use sandkeeper_control_consensus::raft::snapshots::write;
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_log::raft_types::{LogId, Member, StoredMembership};
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use test_fuzz::fuzz;
use test_lives::world::World;

/// A backup is a snapshot file.
#[test]
fn fuzz_snapshot_and_backup() {
    let dir = tempfile::tempdir().unwrap();
    let store = SnapshotStore::open(dir.path()).unwrap();
    let mut world = World::with_volumes();
    world.run_with_home("web");
    let (gone, _) = world.create_strong("gone");
    world.terminate(&gone);
    let member = Member { name: "n1".into(), peer_address: "n1:1".into(), api_address: "n1:2".into() };
    let voters = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, member)])).unwrap();
    let membership = StoredMembership::new(Some(LogId::new(1.into(), 0)), voters);
    let view = View { state: world.state, applied: Some(LogId::new(2.into(), 9)), membership };
    let file = write(&store, &view, &Checkpoints::default()).unwrap();
    let sample = fs::read(file.path()).unwrap();
    let header = 32 + u32::from_le_bytes(sample[24..28].try_into().unwrap()) as usize;
    let path = dir.path().join("backup");
    fuzz!("snapshot and backup", [sample], |bytes: &[u8]| {
        let mut fixed = bytes.to_vec();
        if fixed.len() > header {
            let mut crc = crc32fast::Hasher::new();
            crc.update(&fixed[..28]);
            crc.update(&fixed[32..header]);
            fixed[28..32].copy_from_slice(&crc.finalize().to_le_bytes());
        }
        let read = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            crate::backup::verify(&path).is_ok()
        };
        read(bytes) | read(&fixed)
    });
}
