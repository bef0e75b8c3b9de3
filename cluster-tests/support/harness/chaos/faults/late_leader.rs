//! Delays a leader's messages to agents while leadership moves, so agents hear from the new leader first.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::time::sleep;

use super::Fault;
use crate::chaos::rig::Rig;
use crate::{LinkFault, Party, Quality};

/// A new leader takes over within this time.
const MOVES: Duration = Duration::from_secs(5);

/// Delays the leader's messages, and then moves leadership.
#[derive(Default)]
pub(super) struct LateLeader {
    slow: Option<LinkFault>,
    before: u64,
    moved: bool,
}

fn delayed(rig: &Rig) -> u64 {
    rig.links().counters().delayed.load(Ordering::Relaxed)
}

impl Fault for LateLeader {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            self.before = delayed(rig);
            let leader = rig.leader().await;
            let to = rig.follower().await;
            let quality = Quality { delay: rig.some_time(2_000..3_500), ..Quality::default() };
            let to_agents =
                (0..rig.cluster.agents.len()).map(|agent| (Party::Node(leader), Party::Agent(agent)));
            self.slow = Some(rig.links().impair(to_agents.map(|link| (link, quality)).collect()));
            let meanwhile = rig.some_time(800..1_500);
            sleep(meanwhile).await;
            let name = rig.cluster.nodes[to].name.clone();
            rig.ask_all(MOVES).transfer_leadership(name).await?;
            self.moved = rig.wait(MOVES, async |rig: &mut Rig| rig.leader().await != leader).await;
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let proved = self.moved && delayed(rig) > self.before;
        self.slow = None;
        futures::future::ready(Ok(proved)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        3_000..4_500
    }
}
