//! The use of the agent's disk.

use std::fs;
use std::os::unix::fs::MetadataExt;

use sandkeeper_proto::v1::{CopyAction, CopyOrder, ReadyPool, VolumePlan};
use test_wait::eventually;

use crate::fixture::{CLUSTER, Fixture, SIZE, noise};

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn the_space_of_a_removed_copy_returns_to_the_disk_without_online_discard() {
    let mut fixture = Fixture::real().await;
    let agent = fixture.switch_to_small_disk().await;
    fs::write(fixture.mount().await.join("file"), noise(16 << 20)).unwrap();
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let xfs = mounts.lines().find(|line| line.contains(agent.join("images").to_str().unwrap())).unwrap();
    assert!(!xfs.contains("discard"), "{xfs}");
    fixture.stop().await;

    let allocated = || fs::metadata(agent.join("images.xfs")).unwrap().blocks() * 512;
    let before = allocated();
    let copy = fixture.inventory().copies.remove(0);
    let order = CopyOrder {
        copy_id: copy.copy_id,
        pin: copy.pin,
        action: CopyAction::Remove.into(),
        ..CopyOrder::default()
    };
    fixture.volumes.apply(CLUSTER, VolumePlan { orders: vec![order], ..VolumePlan::default() });
    eventually("the trim", async || allocated() + (12 << 20) < before).await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_ready_pool_leaves_space_for_the_pinned_volumes() {
    let mut fixture = Fixture::real().await;
    fixture.mount().await;
    let checkpoint = Some(fixture.stop().await);
    fixture.switch_to_small_disk().await;
    (fixture.volume().head, fixture.volume().size_bytes) = (None, 1 << 30);
    fixture.plan.pools.push(ReadyPool { snapshot_id: "base".to_owned(), checkpoint, clones: 1 });
    fixture.send();
    let status = fixture.volumes.status();
    let pool = || status.borrow().activities.last().cloned();
    let error =
        eventually("an error", async || Some(pool()?.transfer?.error).filter(|error| !error.is_empty()))
            .await;
    assert!(error.contains("too little free space"), "{error}");

    // A start needs only the space for its download.
    fixture.volume().head = fixture.plan.pools[0].checkpoint.clone();
    fixture.volume().size_bytes = SIZE;
    fixture.mount().await;
    eventually("a clone", async || pool().filter(|pool| pool.prepared_clones == 1)).await;
}
