//! Packet loss, latency and bandwidth limits between control nodes. As with TCP, a lost packet only delays the data
//! behind it.

use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;

use super::Fault;
use crate::chaos::rig::Rig;
use crate::{LinkFault, Party, Quality};

/// The kind of degradation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Loss,
    Delay,
    Bandwidth,
}

/// Degrades links, and restores them.
pub(super) struct DegradedLinks {
    kind: Kind,
    before: u64,
    bad: Option<LinkFault>,
}

impl DegradedLinks {
    pub(super) fn of(kind: Kind) -> Self {
        Self { kind, before: 0, bad: None }
    }

    fn count(&self, rig: &Rig) -> u64 {
        let counters = rig.links().counters();
        let count = match self.kind {
            Kind::Loss => &counters.lost,
            Kind::Delay => &counters.delayed,
            Kind::Bandwidth => &counters.throttled,
        };
        count.load(Ordering::Relaxed)
    }
}

impl Fault for DegradedLinks {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        self.before = self.count(rig);
        let quality = match self.kind {
            Kind::Loss => Quality { loss: rig.rng.random_range(0.02..0.3), ..Quality::default() },
            Kind::Delay => Quality { delay: rig.some_time(5..200), ..Quality::default() },
            Kind::Bandwidth => {
                Quality { rate: Some(rig.rng.random_range(20_000..1_000_000)), ..Quality::default() }
            }
        };
        // The links of one node, or all links.
        let nodes = rig.shuffled_nodes();
        let whole = rig.rng.random_bool(0.5);
        let pairs = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        let bad = pairs.filter(|(from, to)| from != to && (whole || *from == nodes[0] || *to == nodes[0]));
        let bad = bad.map(|(from, to)| ((Party::Node(from), Party::Node(to)), quality)).collect();
        self.bad = Some(rig.links().impair(bad));
        futures::future::ready(Ok(())).boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let proved = self.count(rig) > self.before;
        self.bad = None;
        futures::future::ready(Ok(proved)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        1_000..4_000
    }
}
