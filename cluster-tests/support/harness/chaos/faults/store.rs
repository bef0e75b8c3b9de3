//! Faults of the volume store and its garbage collection.

use std::fs::File;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::time::{Instant, sleep};

use super::Fault;
use crate::chaos::rig::Rig;
use crate::chaos::volumes::objects::garbage_lists;
use crate::chaos::volumes::settings::GC_INTERVAL;

/// What agents log when a request to the store fails.
const UNAVAILABLE: &str = "is unavailable";

/// The store's directory is atomically replaced with a file, so every request fails.
#[derive(Default)]
pub(super) struct Outage {
    /// The number of failed requests that agents had logged before. `None` while the store is in place.
    failures: Option<usize>,
}

fn swap(rig: &Rig) -> anyhow::Result<()> {
    let store = rig.cluster.store_dir();
    let aside = store.with_extension("aside");
    if !aside.exists() {
        File::create(&aside)?;
    }
    Ok(renameat_with(CWD, &store, CWD, &aside, RenameFlags::EXCHANGE)?)
}

fn failures(rig: &Rig) -> usize {
    (0..rig.cluster.agents.len()).map(|agent| rig.cluster.agent_log(agent).matches(UNAVAILABLE).count()).sum()
}

impl Fault for Outage {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        let before = failures(rig);
        futures::future::ready(swap(rig).map(|()| self.failures = Some(before))).boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let healed =
            self.failures.take().map_or(Ok(false), |before| swap(rig).map(|()| failures(rig) > before));
        futures::future::ready(healed).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        2_000..8_000
    }
}

/// The leader is killed as soon as a garbage collection changes its lists.
#[derive(Default)]
pub(super) struct KillCollector {
    hit: bool,
}

impl Fault for KillCollector {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let (leader, store) = (rig.leader().await, rig.cluster.store_dir());
            let (before, deadline) = (garbage_lists(&store), Instant::now() + 4 * GC_INTERVAL);
            while garbage_lists(&store) == before {
                anyhow::ensure!(Instant::now() < deadline, "no collection changed its lists");
                sleep(Duration::from_millis(1)).await;
            }
            self.hit = rig.kill(&[leader]);
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        rig.start_missing();
        futures::future::ready(Ok(self.hit)).boxed_local()
    }
}
