//! The faults, one per file. A fault counts only if its effect is confirmed.

mod agent_disk;
mod agents;
mod aimed_kill;
mod clock;
mod damaged_object;
mod degraded_links;
mod disk;
mod empty_disk;
mod fsync;
mod kill;
mod late_leader;
mod leadership;
mod membership;
mod partition;
mod pause;
mod rollback;
mod rolling;
mod snapshot;
mod store;

use std::time::Duration;

use futures::future::LocalBoxFuture;

use self::aimed_kill::{AimedKill, Moment};
use self::damaged_object::{Damage, DamageObject};
use super::rig::{Environment, Rig};

/// What a fault requires of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Nothing.
    Nothing,
    /// Root, to mount file systems and trace processes.
    Root,
    /// libfaketime.
    Faketime,
}

impl Needs {
    /// Whether the machine meets the requirement.
    pub fn are_met(self, environment: &Environment) -> bool {
        match self {
            Self::Nothing => true,
            Self::Root => environment.root,
            Self::Faketime => environment.faketime,
        }
    }
}

/// The part of the cluster that a fault targets. Each part has at most one fault at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Control nodes, and the volume store.
    Nodes,
    /// Agents.
    Agents,
}

/// A fault that can be injected and healed.
pub trait Fault {
    /// Injects the fault.
    ///
    /// # Errors
    /// If injection fails. The fault is still healed.
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>>;

    /// Heals the fault. Returns whether its effect was confirmed.
    ///
    /// # Errors
    /// If healing fails, which ends the campaign.
    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>>;

    /// Its duration in milliseconds.
    fn lasts(&self) -> std::ops::Range<u64> {
        500..3_000
    }
}

/// A kind of fault.
#[derive(Clone, Copy)]
pub struct Kind {
    /// The name in `--faults` and the report.
    pub name: &'static str,
    /// What it targets.
    pub part: Part,
    /// What it needs.
    pub needs: Needs,
    /// Whether it can restart a permanent node or an agent.
    pub restarts: bool,
    /// The constructor.
    pub make: fn() -> Box<dyn Fault>,
}

macro_rules! kind {
    ($name:literal, $part:ident, $needs:ident, $fault:expr) => {
        Kind {
            name: $name,
            part: Part::$part,
            needs: Needs::$needs,
            restarts: false,
            make: || Box::new($fault),
        }
    };
}

impl Kind {
    const fn restarting(self) -> Self {
        Self { restarts: true, ..self }
    }
}

/// All kinds.
pub const KINDS: &[Kind] = &[
    kind!("kill-leader", Nodes, Nothing, kill::Kill::of(kill::Target::Leader)).restarting(),
    kind!("kill-follower", Nodes, Nothing, kill::Kill::of(kill::Target::Follower)).restarting(),
    kind!("kill-all", Nodes, Nothing, kill::Kill::of(kill::Target::All)).restarting(),
    kind!("kill-all-slow", Nodes, Root, kill::Kill::all_with_slow_disks()).restarting(),
    kind!("pause-leader", Nodes, Nothing, pause::Pause::of(pause::Target::Leader)),
    kind!("pause-node", Nodes, Nothing, pause::Pause::of(pause::Target::AnyNode)),
    kind!("partition-leader", Nodes, Nothing, partition::Partition::of(partition::Shape::LeaderAlone)),
    kind!("partition-majority", Nodes, Nothing, partition::Partition::of(partition::Shape::Majority)),
    kind!("partition-bridge", Nodes, Nothing, partition::Partition::of(partition::Shape::Bridge)),
    kind!("partition-one-way", Nodes, Nothing, partition::Partition::of(partition::Shape::OneWay)),
    kind!("loss", Nodes, Nothing, degraded_links::DegradedLinks::of(degraded_links::Kind::Loss)),
    kind!("delay", Nodes, Nothing, degraded_links::DegradedLinks::of(degraded_links::Kind::Delay)),
    kind!("bandwidth", Nodes, Nothing, degraded_links::DegradedLinks::of(degraded_links::Kind::Bandwidth)),
    kind!("clock-forward", Nodes, Faketime, clock::Jump::of(1)),
    kind!("clock-back", Nodes, Faketime, clock::Jump::of(-1)),
    kind!("all-clocks", Nodes, Faketime, clock::AllJump::default()).restarting(),
    kind!("low-disk-leader", Nodes, Root, disk::LowOnLeader::default()),
    kind!("slow-fsync", Nodes, Root, fsync::Slow::default()),
    kind!("failing-fsync", Nodes, Root, fsync::Failing::default()).restarting(),
    kind!("full-disk", Nodes, Root, disk::Full::default()).restarting(),
    kind!("hung-disk", Nodes, Root, disk::Hung::default()),
    kind!("power-cut", Nodes, Root, disk::PowerCut::default()).restarting(),
    kind!("empty-disk", Nodes, Nothing, empty_disk::EmptyDisk::default()).restarting(),
    kind!("membership", Nodes, Nothing, membership::Membership::default()),
    kind!("non-voter", Nodes, Nothing, membership::NonVoter::default()),
    kind!("transfer", Nodes, Nothing, leadership::Transfer::default()),
    kind!("late-leader", Nodes, Nothing, late_leader::LateLeader::default()),
    kind!("snapshot", Nodes, Nothing, snapshot::SnapshotAndKill::default()).restarting(),
    kind!("rolling-restart", Nodes, Nothing, rolling::Rolling::default()).restarting(),
    kind!("store-outage", Nodes, Root, store::Outage::default()),
    kind!("kill-collector", Nodes, Root, store::KillCollector::default()).restarting(),
    kind!("store-loses-object", Nodes, Root, DamageObject::by(Damage::Loss)),
    kind!("store-corrupts-object", Nodes, Root, DamageObject::by(Damage::Corruption)),
    kind!("kill-agent", Agents, Nothing, agents::Kill::default()).restarting(),
    kind!("dead-agent", Agents, Nothing, agents::Dead).restarting(),
    kind!("pause-agent", Agents, Nothing, agents::Pause::default()),
    kind!("cut-agent", Agents, Nothing, agents::Cut::of(agents::Way::Both)),
    kind!("unheard-agent", Agents, Nothing, agents::Cut::of(agents::Way::FromAgent)),
    kind!("deaf-agent", Agents, Nothing, agents::Cut::of(agents::Way::ToAgent)),
    kind!("late-agent", Agents, Nothing, agents::Late::default()),
    kind!("agent-storm", Agents, Nothing, agents::Storm),
    kind!("kill-attaching", Agents, Root, AimedKill::at(Moment::Attach)).restarting(),
    kind!("kill-freezing", Agents, Root, AimedKill::at(Moment::Freeze)).restarting(),
    kind!("kill-uploading", Agents, Root, AimedKill::at(Moment::Upload)).restarting(),
    kind!("agent-rollback", Agents, Root, rollback::RollBack::default()).restarting(),
    kind!("agent-full-disk", Agents, Root, agent_disk::Full::default()),
];

/// The length of a pause: usually brief, sometimes half a minute.
fn sleep_of(rig: &mut Rig) -> Duration {
    use rand::RngExt;
    let most = if rig.rng.random_bool(0.1) { 30_000 } else { 5_000 };
    rig.some_time(1_000..most)
}
