//! Wall clock jumps, using libfaketime.

use std::time::Duration;

use anyhow::anyhow;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;

use super::Fault;
use crate::chaos::rig::Rig;
use crate::faketime;

/// The library reads its file once a second.
const NOTICED: Duration = Duration::from_millis(1_100);
/// The cluster corrects its time this long after its clocks.
const CORRECTED: Duration = Duration::from_secs(5);

/// One clock jumps, and jumps back.
pub(super) struct Jump {
    direction: i64,
    node: Option<usize>,
    seen: bool,
}

impl Jump {
    pub(super) fn of(direction: i64) -> Self {
        Self { direction, node: None, seen: false }
    }
}

fn true_seconds() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |since| since.as_secs().cast_signed())
}

impl Fault for Jump {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let node = if rig.rng.random_bool(0.5) { rig.leader().await } else { rig.some_node() };
            self.node = Some(node);
            let by = self.direction * rig.rng.random_range(5..7_200);
            rig.oracle.notes().clock_shifted_until = Duration::MAX;
            rig.cluster.set_clock(node, by);
            tokio::time::sleep(NOTICED).await;
            let shown = faketime::shown(&rig.cluster.clock_of(node)).map_err(|error| anyhow!(error))?;
            self.seen = (shown - true_seconds() - by).abs() <= 2;
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        if let Some(node) = self.node {
            rig.cluster.set_clock(node, 0);
            rig.oracle.notes().clock_shifted_until = rig.oracle.now() + NOTICED;
        }
        futures::future::ready(Ok(self.seen)).boxed_local()
    }
}

/// All clocks jump together, and jump back. Half of the time, the nodes also restart with the wrong time.
#[derive(Default)]
pub(super) struct AllJump {
    seen: bool,
}

impl Fault for AllJump {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let direction = if rig.rng.random_bool(0.7) { 1 } else { -1 };
            // A restart ahead looks like downtime. A longer one would end the retention of requests that clients still retry.
            let by = direction * rig.rng.random_range(20..60);
            let nodes: Vec<_> = (0..rig.nodes).collect();
            rig.oracle.notes().clock_shifted_until = Duration::MAX;
            if rig.rng.random() {
                rig.kill(&nodes);
            }
            for node in nodes {
                rig.cluster.set_clock(node, by);
            }
            rig.start_missing();
            tokio::time::sleep(NOTICED).await;
            let shown = faketime::shown(&rig.cluster.clock_of(0)).map_err(|error| anyhow!(error))?;
            self.seen = (shown - true_seconds() - by).abs() <= 2;
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        for node in 0..rig.nodes {
            rig.cluster.set_clock(node, 0);
        }
        rig.oracle.notes().clock_shifted_until = rig.oracle.now() + NOTICED + CORRECTED;
        futures::future::ready(Ok(self.seen)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        1_000..4_000
    }
}
