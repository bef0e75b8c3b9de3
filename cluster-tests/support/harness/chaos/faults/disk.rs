//! Disks that fill up, hang or lose power. Each node has its own file system.

use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;
use test_disks::Frozen;
use tokio::task::block_in_place;

use super::Fault;
use crate::chaos::probes::Probes;
use crate::chaos::rig::Rig;

/// The time that a failing node needs to exit.
const STOPS: Duration = Duration::from_secs(3);
/// A node that writes to a full disk exits within this time. It may keep running if the leader has noticed and rejects
/// new work.
const ENDS: Duration = Duration::from_secs(4);
/// Well below the low-water mark of a node's disk, and enough for what it writes meanwhile.
const LOW_BYTES: u64 = 64 << 20;

/// A node's disk fills up.
#[derive(Default)]
pub(super) struct Full {
    node: Option<usize>,
    full: bool,
}

impl Fault for Full {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let node = rig.some_node();
            self.node = Some(node);
            block_in_place(|| rig.disks[node].fill(0));
            self.full = rig.disks[node].free() < 1 << 20;
            // A leader may instead reject new work, and write little until space is freed.
            rig.wait(ENDS, async |rig: &mut Rig| rig.has_ended(node)).await;
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        async move {
            if let Some(node) = self.node {
                block_in_place(|| rig.disks[node].empty());
                // It may still exit from an earlier error, which takes a while on a busy machine.
                rig.wait(STOPS, async |rig: &mut Rig| rig.has_ended(node)).await;
            }
            rig.start_missing();
            Ok(self.full)
        }
        .boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        100..1_000
    }
}

/// The leader's disk falls below its low-water mark, and another voter must take over.
#[derive(Default)]
pub(super) struct LowOnLeader {
    node: Option<usize>,
}

impl Fault for LowOnLeader {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let node = rig.leader().await;
            self.node = Some(node);
            block_in_place(|| rig.disks[node].fill(LOW_BYTES));
            Probes::of(rig).leader_hands_over(&rig.cluster.nodes[node].name).await;
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let was_low = self.node.is_some_and(|node| {
            let free = rig.disks[node].free();
            block_in_place(|| rig.disks[node].empty());
            free < 2 * LOW_BYTES
        });
        futures::future::ready(Ok(was_low)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        100..1_000
    }
}

/// A node's disk blocks writes for a while.
#[derive(Default)]
pub(super) struct Hung {
    frozen: Option<Frozen>,
}

impl Fault for Hung {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let node = if rig.rng.random_bool(0.5) { rig.leader().await } else { rig.some_node() };
            self.frozen = Some(block_in_place(|| rig.disks[node].freeze()));
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, _: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        // The guard exists only if `fsfreeze` succeeded.
        let proved = self.frozen.is_some();
        block_in_place(|| self.frozen = None);
        futures::future::ready(Ok(proved)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        1_000..6_000
    }
}

/// All nodes lose power at once, and with it all data that is not durable.
#[derive(Default)]
pub(super) struct PowerCut {
    cut: bool,
}

impl Fault for PowerCut {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            // Threads make the cuts nearly simultaneous.
            block_in_place(|| {
                std::thread::scope(|scope| {
                    for disk in &rig.disks {
                        scope.spawn(|| disk.cut_power());
                    }
                });
            });
            let nodes: Vec<_> = (0..rig.nodes).collect();
            self.cut = rig.kill(&nodes);
            let probe = rig.disks.iter().map(|disk| std::fs::write(disk.path().join("probe"), "x"));
            self.cut &= probe.into_iter().all(|written| written.is_err());
            block_in_place(|| rig.disks.iter().for_each(test_disks::LoopDisk::remount));
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        rig.start_missing();
        futures::future::ready(Ok(self.cut)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        0..500
    }
}
