//! The disk of an agent fills up. Each process agent has a file system of its own.

use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::Fault;
use crate::chaos::rig::Rig;
use crate::chaos::volumes::notes::FullDisk;
use crate::liveness_log;

/// What an agent logs when a write fails on its disk, and in a volume's image.
const WRITE_ERRORS: [&str; 2] = ["No space left on device", "Input/output error"];
/// An agent frees space when it has too little, so the disk is filled several times.
const FILLS: usize = 6;
const BETWEEN_FILLS: Duration = Duration::from_millis(500);

/// A file takes all free space of the disk.
#[derive(Default)]
pub(super) struct Full {
    /// The agent, and the number of failed writes that it had logged before.
    filled: Option<(usize, usize)>,
}

fn failed_writes(rig: &Rig, agent: usize) -> usize {
    let log = rig.cluster.agent_log(agent);
    WRITE_ERRORS.iter().map(|error| log.matches(error).count()).sum()
}

impl Fault for Full {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let agent = rig.some_agent_with_volumes();
            let name = rig.cluster.agents[agent].name.clone();
            self.filled = Some((agent, failed_writes(rig, agent)));
            rig.oracle.remark(&format!("the disk of {name} fills"));
            rig.oracle.notes().full_disks.push(FullDisk {
                agent: name,
                from: liveness_log::now(),
                until: u64::MAX,
            });
            for _ in 0..FILLS {
                block_in_place(|| rig.agent_disks[agent].fill(0));
                sleep(BETWEEN_FILLS).await;
            }
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let confirmed = self.filled.take().is_some_and(|(agent, before)| {
            block_in_place(|| rig.agent_disks[agent].empty());
            if let Some(noted) = rig.oracle.notes().full_disks.last_mut() {
                noted.until = liveness_log::now();
            }
            failed_writes(rig, agent) > before
        });
        futures::future::ready(Ok(confirmed)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        100..5_000
    }
}
