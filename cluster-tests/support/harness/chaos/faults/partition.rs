//! Partitions of the control nodes. Clients reach all nodes. An agent may be cut off too, at random.

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;

use super::Fault;
use crate::chaos::rig::Rig;
use crate::{LinkFault, Party, Quality};

/// Which links are cut.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    /// The leader is isolated.
    LeaderAlone,
    /// A minority, which may include the leader, is isolated.
    Majority,
    /// Two sides reach one node in the middle, but not each other.
    Bridge,
    /// One node cannot send, or cannot receive.
    OneWay,
}

/// Cuts links, and heals them.
pub(super) struct Partition {
    shape: Shape,
    cuts: Option<LinkFault>,
}

impl Partition {
    pub(super) fn of(shape: Shape) -> Self {
        Self { shape, cuts: None }
    }
}

/// All pairs, in both directions.
fn between(one: &[Party], other: &[Party]) -> Vec<(Party, Party)> {
    one.iter().flat_map(|one| other.iter().flat_map(|other| [(*one, *other), (*other, *one)])).collect()
}

impl Partition {
    async fn cuts(&self, rig: &mut Rig) -> Vec<(Party, Party)> {
        let nodes = rig.shuffled_nodes();
        let parties = |nodes: &[usize]| nodes.iter().map(|node| Party::Node(*node)).collect::<Vec<_>>();
        let half = nodes.len() / 2;
        match self.shape {
            Shape::LeaderAlone => {
                let leader = rig.leader().await;
                let others: Vec<_> = nodes.into_iter().filter(|node| *node != leader).collect();
                between(&parties(&[leader]), &parties(&others))
            }
            Shape::Majority => between(&parties(&nodes[..half]), &parties(&nodes[half..])),
            Shape::Bridge => between(&parties(&nodes[1..=half]), &parties(&nodes[half + 1..])),
            Shape::OneWay => {
                let one = if rig.rng.random_bool(0.5) { rig.leader().await } else { nodes[0] };
                let others = nodes.into_iter().filter(|node| *node != one).map(Party::Node);
                let unheard = rig.rng.random_bool(0.5);
                let way = |other| if unheard { (Party::Node(one), other) } else { (other, Party::Node(one)) };
                others.map(way).collect()
            }
        }
    }
}

impl Fault for Partition {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let mut cuts = self.cuts(rig).await;
            if rig.rng.random_bool(0.5) {
                // Also cut one agent off from one node.
                let lonely = rig.some_agent();
                let away = rig.some_node();
                cuts.extend(between(&[Party::Agent(lonely)], &[Party::Node(away)]));
            }
            let cut = Quality { cut: true, ..Quality::default() };
            self.cuts = Some(rig.links().impair(cuts.into_iter().map(|way| (way, cut)).collect()));
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, _: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let proved = self.cuts.take().is_some_and(|cuts| cuts.has_held());
        futures::future::ready(Ok(proved)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        1_500..6_000
    }
}
