//! Agent faults. The shims of their sandboxes are not affected.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use nix::sys::signal::Signal;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::Fault;
use super::pause::is_stopped;
use crate::chaos::probes::Probes;
use crate::chaos::rig::Rig;
use crate::chaos::workload::DOOMED;
use crate::{LinkFault, Party, Process, Quality};

/// SIGKILL and a restart.
#[derive(Default)]
pub(super) struct Kill {
    agent: Option<usize>,
    gone: bool,
}

impl Fault for Kill {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        let agent = rig.some_agent();
        self.agent = Some(agent);
        let pid = rig.cluster.agents[agent].process.as_ref().map(Process::pid);
        block_in_place(|| rig.cluster.kill_agent(agent));
        self.gone = pid.is_some_and(|pid| !crate::alive(pid.cast_signed()));
        futures::future::ready(Ok(())).boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        if let Some(agent) = self.agent {
            rig.cluster.start_agent(agent);
        }
        futures::future::ready(Ok(self.gone)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        100..9_000
    }
}

/// The agent [`DOOMED`] dies while the cluster is otherwise healthy, and new work must avoid it.
pub(super) struct Dead;

fn doomed(rig: &Rig) -> usize {
    rig.cluster.agents.iter().position(|agent| agent.name == DOOMED).expect("every rig has this agent")
}

impl Fault for Dead {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            Probes::of(rig).pair_is_ready().await;
            let agent = doomed(rig);
            block_in_place(|| rig.cluster.kill_agent(agent));
            Probes::of(rig).dead_agent_is_avoided().await;
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let agent = doomed(rig);
        let was_dead = rig.cluster.agents[agent].process.is_none();
        rig.cluster.start_agent(agent);
        futures::future::ready(Ok(was_dead)).boxed_local()
    }
}

/// SIGSTOP, and SIGCONT.
#[derive(Default)]
pub(super) struct Pause {
    agent: Option<usize>,
}

impl Fault for Pause {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        let agent = rig.some_agent();
        self.agent = Some(agent);
        if let Some(process) = &rig.cluster.agents[agent].process {
            process.signal(Signal::SIGSTOP);
        }
        futures::future::ready(Ok(())).boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let process = self.agent.and_then(|agent| rig.cluster.agents[agent].process.as_ref());
        let slept = process.is_some_and(|process| is_stopped(process.pid()));
        if let Some(process) = process {
            process.signal(Signal::SIGCONT);
        }
        futures::future::ready(Ok(slept)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        1_000..30_000
    }
}

/// The blocked direction.
#[derive(Clone, Copy, Debug)]
pub(super) enum Way {
    Both,
    FromAgent,
    ToAgent,
}

/// An agent is cut off from all nodes.
pub(super) struct Cut {
    way: Way,
    cut: Option<LinkFault>,
}

impl Cut {
    pub(super) fn of(way: Way) -> Self {
        Self { way, cut: None }
    }
}

/// Sets the quality of all of an agent's links in this direction.
fn impair(rig: &Rig, agent: usize, way: Way, quality: Quality) -> LinkFault {
    let agent = Party::Agent(agent);
    let nodes = (0..rig.cluster.nodes.len()).map(Party::Node);
    let links = nodes.flat_map(|node| match way {
        Way::Both => vec![(agent, node), (node, agent)],
        Way::FromAgent => vec![(agent, node)],
        Way::ToAgent => vec![(node, agent)],
    });
    rig.links().impair(links.map(|link| (link, quality)).collect())
}

impl Fault for Cut {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        let agent = rig.some_agent();
        self.cut = Some(impair(rig, agent, self.way, Quality { cut: true, ..Quality::default() }));
        futures::future::ready(Ok(())).boxed_local()
    }

    fn heal<'a>(&'a mut self, _: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        let proved = self.cut.take().is_some_and(|cut| cut.has_held());
        futures::future::ready(Ok(proved)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        1_000..9_000
    }
}

/// Delays messages to an agent, and then blocks messages from it. Its lease must not count from the time of receipt.
#[derive(Default)]
pub(super) struct Late {
    late: Option<LinkFault>,
    cut: Option<LinkFault>,
}

impl Fault for Late {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let agent = rig.some_agent();
            let delay = rig.some_time(2_000..3_500);
            self.late = Some(impair(rig, agent, Way::ToAgent, Quality { delay, ..Quality::default() }));
            sleep(delay + Duration::from_secs(1)).await;
            self.cut = Some(impair(rig, agent, Way::FromAgent, Quality { cut: true, ..Quality::default() }));
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, _: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        self.late = None;
        let proved = self.cut.take().is_some_and(|cut| cut.has_held());
        futures::future::ready(Ok(proved)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        6_000..10_000
    }
}

/// All agents lose their connections at once, repeatedly.
pub(super) struct Storm;

impl Storm {
    fn broken(rig: &Rig) -> u64 {
        rig.links().counters().broken.load(Ordering::Relaxed)
    }
}

impl Fault for Storm {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        async move {
            let before = Self::broken(rig);
            let agents: Vec<_> = (0..rig.vulnerable_agents()).map(Party::Agent).collect();
            for _ in 0..4 {
                rig.links().break_connections(agents.clone());
                let pause = rig.some_time(100..800);
                sleep(pause).await;
            }
            anyhow::ensure!(Self::broken(rig) > before, "no connection was broken");
            Ok(())
        }
        .boxed_local()
    }

    fn heal<'a>(&'a mut self, _: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        // Nothing to undo. `inject` has confirmed the fault.
        futures::future::ready(Ok(true)).boxed_local()
    }

    fn lasts(&self) -> std::ops::Range<u64> {
        0..500
    }
}
