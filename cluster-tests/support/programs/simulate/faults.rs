//! The faults. Each is one future that injects it, waits, and heals it. Faults of different kinds overlap.

mod addresses;
mod clocks;
mod disks;
mod probed;
mod volumes;

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use clap::ValueEnum;
use cluster_tests::Api;
use cluster_tests::chaos::oracle::Oracle;
use cluster_tests::chaos::workload::REAL;
use futures::future::join_all;
use rand::seq::SliceRandom as _;
use rand::{random, random_bool, random_range};
use sandkeeper_client::v1;
use tokio::join;
use tokio::time::sleep;

use crate::cluster::{Cluster, LOW_WATER, SPARED_AGENTS, one_of, until};
use crate::network::Effect;
use crate::node::Node;
use crate::world::Machine;

/// Leases allow clock rates to differ by twice this.
const MAX_DRIFT: f64 = 0.0099;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    KillNode,
    PowerCut,
    PowerCutAll,
    RestartNode,
    PauseNode,
    SlowDisk,
    HungDisk,
    FailingDisk,
    FullDisk,
    LowDisk,
    LowDiskLeader,
    Partition,
    PartitionOneWay,
    PartitionPartial,
    Delay,
    Loss,
    SlowLinks,
    ResetConnections,
    LateClients,
    ClockJump,
    ClockDrift,
    AllClocks,
    Snapshot,
    Membership,
    EmptyDisk,
    MoveNode,
    MoveNodes,
    Transfer,
    LateLeader,
    KillAgent,
    DeadAgent,
    RebootAgent,
    RestartAgent,
    PauseAgent,
    CutAgent,
    LateAgent,
    AgentClockJump,
    AgentDiskErrors,
    MoveAgent,
    AgentLowDisk,
    AgentRollback,
    MissingDevice,
    StoreOutage,
    SlowStore,
    StoreLosesObject,
    StoreCorruptsObject,
}

impl Fault {
    /// Whether it comes with a probe, which needs a cluster without other faults.
    pub fn runs_alone(self) -> bool {
        matches!(self, Self::DeadAgent | Self::LowDiskLeader)
    }

    pub fn needs_volumes(self) -> bool {
        matches!(
            self,
            Self::AgentLowDisk
                | Self::AgentRollback
                | Self::StoreOutage
                | Self::SlowStore
                | Self::StoreLosesObject
                | Self::StoreCorruptsObject
        )
    }
}

fn names(machines: &[&Machine]) -> String {
    machines.iter().map(|machine| machine.name).collect::<Vec<_>>().join(", ")
}

pub fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(random_range(range))
}

type Links<'a> = Vec<(&'a Machine, &'a Machine)>;

pub fn one_way<'a>(from: &[&'a Machine], to: &[&'a Machine]) -> Links<'a> {
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| from.name != to.name).collect()
}

pub fn both_ways<'a>(one: &[&'a Machine], other: &[&'a Machine]) -> Links<'a> {
    [one_way(one, other), one_way(other, one)].concat()
}

fn either_way<'a>(one: &[&'a Machine], other: &[&'a Machine]) -> Links<'a> {
    if random() { one_way(one, other) } else { one_way(other, one) }
}

async fn after<T>(pause: Duration, then: impl Future<Output = T>) -> T {
    sleep(pause).await;
    then.await
}

/// Raises machines' counts of kills or pauses while `during` runs.
async fn raise<T>(counts: &[&Cell<u32>], during: impl Future<Output = T>) -> T {
    for count in counts {
        count.update(|count| count + 1);
    }
    let result = during.await;
    for count in counts {
        count.update(|count| count - 1);
    }
    result
}

/// Injects faults. Each method returns whether its fault took effect.
pub struct Injector<'a> {
    pub cluster: &'a Cluster,
    pub oracle: &'a Oracle,
}

impl Injector<'_> {
    /// Fails if the fault cannot be healed.
    pub async fn inject(&self, fault: Fault, leader: Option<&Node>) -> anyhow::Result<bool> {
        let cluster = self.cluster;
        let mut shuffled: Vec<_> = cluster.nodes.iter().collect();
        shuffled.shuffle(&mut rand::rng());
        // The leader of the round's start is a likely target. A transfer needs the current one.
        let transfers = matches!(fault, Fault::Transfer | Fault::LateLeader);
        let leader = if transfers { cluster.leader().await } else { leader.filter(|_| random()) };
        if let Some(leader) = leader {
            shuffled.sort_by_key(|node| node.machine.name != leader.machine.name);
        }
        let node = shuffled[0];
        let nodes: Vec<_> = shuffled.iter().chain([&&cluster.spare]).map(|node| &node.machine).collect();
        let (minority, majority) = nodes.split_at(random_range(1..=shuffled.len() / 2));
        let agents: Vec<_> =
            cluster.agents.iter().rev().skip(SPARED_AGENTS).map(|agent| &agent.machine).collect();
        let with_volumes: Vec<_> = cluster.agents.iter().filter(|agent| agent.pool == REAL).collect();
        let with_volumes = one_of(&with_volumes);
        let agent = if cluster.has_volumes && random() { &with_volumes.machine } else { one_of(&agents) };
        // The disks of a cluster often fill together.
        let disks = one_of(&[&nodes[..1], &nodes[..1], minority, &nodes]);
        let store_users = [&nodes[..], &agents].concat();
        let store_users = one_of(&[&store_users[..], &store_users, &nodes, &agents, &[agent]]).to_vec();
        // Below an election timeout, above it, or above a lease.
        let lasts = millis(20..one_of(&[300, 1_500, 1_500, 3_000, 3_000, 9_000]));

        Ok(match fault {
            Fault::KillNode => self.kill(&node.machine, lasts).await,
            Fault::KillAgent => self.kill(agent, lasts).await,
            Fault::PowerCut => self.cut_power(&node.machine, Effect::Forget, lasts).await,
            Fault::RebootAgent => self.cut_power(agent, Effect::Forget, lasts).await,
            Fault::PowerCutAll => {
                let (slow, after) = (millis(0..200), millis(0..400));
                let cuts = shuffled.iter().map(async |node| {
                    self.slow_disk(node, slow, after).await;
                    // With only half-open connections, the oracle would miss events until they are purged.
                    self.cut_power(&node.machine, Effect::Cut, millis(20..1_000)).await
                });
                join_all(cuts).await.contains(&true)
            }
            Fault::RestartNode => self.restart(&node.machine).await?,
            Fault::RestartAgent => self.restart(agent).await?,
            Fault::PauseNode => self.pause(&node.machine, lasts).await,
            Fault::PauseAgent => self.pause(agent, lasts).await,
            Fault::SlowDisk => self.slow_disk(node, millis(20..400), lasts).await,
            Fault::HungDisk => self.slow_disk(node, Duration::from_hours(1), lasts).await,
            Fault::FailingDisk => self.fail_disks(disks, "fails", |disk| &disk.failing, lasts).await,
            Fault::FullDisk => self.fail_disks(disks, "is full", |disk| &disk.full, lasts).await,
            // A snapshot needs half the mark.
            Fault::LowDisk => self.lower_disks(disks, LOW_WATER / 4 * one_of(&[1, 3]), lasts * 2).await,
            Fault::AgentDiskErrors => self.fail_agent_disk(agent, lasts).await,
            // The agent evicts its caches, or also creates no volume.
            Fault::AgentLowDisk => {
                self.lower_disks(&[&with_volumes.machine], one_of(&[1 << 30, 1 << 20]), lasts * 2).await
            }
            Fault::AgentRollback => self.roll_back(with_volumes, lasts).await?,
            Fault::MissingDevice => self.withdraw_device(lasts * 2).await,
            Fault::StoreOutage => {
                self.impair_store(&store_users, one_of(&[0.1, 0.5, 1.0]), Duration::ZERO, lasts * 2).await
            }
            Fault::SlowStore => self.impair_store(&store_users, 0.0, millis(50..3_000), lasts * 2).await,
            Fault::StoreLosesObject => self.damage_object(true).await?,
            Fault::StoreCorruptsObject => self.damage_object(false).await?,
            Fault::MoveNode => self.move_nodes(&[node], lasts).await?,
            Fault::MoveNodes => self.move_nodes(&shuffled[..random_range(2..=shuffled.len())], lasts).await?,
            Fault::MoveAgent => self.move_agent(agent, lasts).await?,
            Fault::SlowLinks => {
                let others = one_of(&[majority, majority, &agents, &[&cluster.clients]]).to_vec();
                let links =
                    if random() { both_ways(minority, &others) } else { either_way(minority, &others) };
                self.impair(links, Effect::Bandwidth(one_of(&[2_000, 10_000, 50_000, 250_000])), lasts * 2)
                    .await
            }
            Fault::Partition => self.impair(both_ways(minority, majority), Effect::Cut, lasts).await,
            Fault::PartitionOneWay => self.impair(either_way(minority, majority), Effect::Cut, lasts).await,
            Fault::PartitionPartial => {
                let some = one_way(&nodes, &nodes).into_iter().filter(|_| random_bool(0.3)).collect();
                let links = if random() { some } else { both_ways(minority, &majority[1..]) };
                self.impair(links, Effect::Cut, lasts).await
            }
            Fault::LateClients => {
                let effect = one_of(&[Effect::Cut, Effect::Delay(millis(100..5_000))]);
                self.impair(either_way(&[&cluster.clients], minority), effect, lasts).await
            }
            Fault::Delay => {
                self.impair(either_way(minority, majority), Effect::Delay(millis(10..800)), lasts).await
            }
            Fault::Loss => {
                self.impair(one_way(&nodes, &nodes), Effect::Loss(random_range(0.01..0.2)), lasts).await
            }
            Fault::ResetConnections => {
                let others = one_of(&[&nodes[..], &agents, &[&cluster.clients]]).to_vec();
                self.impair(both_ways(minority, &others), Effect::Reset(random_range(0.02..0.2)), lasts).await
            }
            Fault::CutAgent => {
                let from = one_of(&[&nodes[..], &nodes, minority]);
                let links = if random() { both_ways(&[agent], from) } else { either_way(&[agent], from) };
                self.impair(links, Effect::Cut, lasts * 2).await
            }
            // Acknowledgements arrive late, and then heartbeats stop.
            Fault::LateAgent => {
                let (delay, silence) = (millis(1_000..3_500), millis(1_000..8_000));
                let before = delay + millis(0..1_500);
                let late = self.impair(one_way(&nodes, &[agent]), Effect::Delay(delay), before + silence);
                join!(late, after(before, self.impair(one_way(&[agent], &nodes), Effect::Cut, silence))).0
            }
            // Agents hear from the new leader before the last commands of the old one arrive.
            Fault::LateLeader => {
                let (delay, before) = (millis(1_000..3_500), millis(300..1_500));
                let late = self.impair(one_way(&nodes[..1], &agents), Effect::Delay(delay), before + delay);
                join!(late, after(before, self.transfer(shuffled[1]))) == (true, true)
            }
            Fault::ClockJump => self.shift_clock(&node.machine, lasts).await,
            Fault::AllClocks => self.shift_all_clocks(&nodes, lasts).await,
            Fault::DeadAgent => Box::pin(self.kill_doomed_agent()).await,
            Fault::LowDiskLeader => Box::pin(self.lower_leaders_disk()).await,
            Fault::AgentClockJump => self.shift_clock(agent, lasts).await,
            // The new rates stay, because the cluster must work with them.
            Fault::ClockDrift => {
                self.note("all clocks change their rates");
                for machine in nodes.iter().chain(&agents) {
                    machine.clock_rate.set(1.0 + MAX_DRIFT * one_of(&[-1.0, 0.0, 1.0]));
                }
                self.note_clocks();
                true
            }
            Fault::Snapshot => {
                self.note(&format!("{} takes a snapshot", node.machine.name));
                let client = Api::client(std::slice::from_ref(&node.api), Duration::from_secs(1));
                client.trigger_snapshot().await.is_ok()
            }
            Fault::Transfer => self.transfer(shuffled[1]).await,
            Fault::Membership => self.add_and_remove(lasts).await.map(|()| true)?,
            Fault::EmptyDisk => {
                self.note(&format!("{} is killed, to be replaced", node.machine.name));
                raise(&[&node.machine.killed], self.remove(node)).await?;
                node.wipe(self.cluster.peer_addresses())?;
                self.until_member(node).await.map(|()| true)?
            }
        })
    }

    fn note(&self, text: &str) {
        tracing::info!("== {text}");
        self.oracle.remark(text);
    }

    /// A sandbox that holds the device keeps it.
    async fn withdraw_device(&self, lasts: Duration) -> bool {
        let mut agents: Vec<_> = self.cluster.agents.iter().collect();
        agents.shuffle(&mut rand::rng());
        for agent in agents {
            let Some(device) = agent.host.withdraw_device() else { continue };
            self.note(&format!("{} lacks {device} for {lasts:?}", agent.machine.name));
            sleep(lasts).await;
            agent.host.offer_device(device);
            return true;
        }
        false
    }

    async fn kill(&self, machine: &Machine, lasts: Duration) -> bool {
        self.note(&format!("{} is killed for {lasts:?}", machine.name));
        let was_up = machine.is_up();
        raise(&[&machine.killed], sleep(lasts)).await;
        was_up
    }

    /// Unlike after a kill, peers learn late or never that their connections are gone.
    async fn cut_power(&self, machine: &Machine, silence: Effect, lasts: Duration) -> bool {
        self.note(&format!("{} loses power for {lasts:?}", machine.name));
        let Cluster { nodes, spare, agents, clients, network, .. } = self.cluster;
        let others = nodes.iter().chain([spare]).map(|node| node.machine.ip());
        let others = others.chain(agents.iter().map(|agent| agent.machine.ip())).chain([clients.ip()]);
        let (outgoing, incoming) = others.map(|other| ((machine.ip(), other), (other, machine.ip()))).unzip();
        let _silent = network.borrow_mut().impair(outgoing, silence);
        let _deaf = network.borrow_mut().impair(incoming, Effect::Cut);
        let was_up = machine.is_up();
        machine.loses_power.set(true);
        raise(&[&machine.killed], sleep(lasts)).await;
        was_up
    }

    async fn restart(&self, machine: &Machine) -> anyhow::Result<bool> {
        if !machine.is_up() {
            return Ok(false);
        }
        self.note(&format!("{} restarts gracefully", machine.name));
        machine.stop.borrow().cancel();
        until(&format!("{} has restarted", machine.name), async || !machine.stop.borrow().is_cancelled())
            .await?;
        Ok(true)
    }

    pub async fn pause(&self, machine: &Machine, lasts: Duration) -> bool {
        self.note(&format!("{} is paused for {lasts:?}", machine.name));
        raise(&[&machine.paused], sleep(lasts)).await;
        machine.is_up()
    }

    async fn slow_disk(&self, node: &Node, by: Duration, lasts: Duration) -> bool {
        self.note(&format!("the syncs of {} take {by:?} longer for {lasts:?}", node.machine.name));
        node.change_sync_time(|time| time + by);
        sleep(lasts).await;
        node.change_sync_time(|time| time.saturating_sub(by));
        node.machine.is_up()
    }

    pub async fn impair(&self, links: Links<'_>, effect: Effect, lasts: Duration) -> bool {
        let names: Vec<_> = links.iter().map(|(from, to)| format!("{}>{}", from.name, to.name)).collect();
        self.note(&format!("{effect:.2?} for {lasts:?} on {}", names.join(" ")));
        let links = links.iter().map(|(from, to)| (from.ip(), to.ip())).collect();
        let fault = self.cluster.network.borrow_mut().impair(links, effect);
        sleep(lasts).await;
        fault.hit.get()
    }

    async fn transfer(&self, to: &Node) -> bool {
        self.note(&format!("leadership is transferred to {}", to.machine.name));
        self.cluster.client().transfer_leadership(to.machine.name).await.is_ok()
    }

    async fn add_and_remove(&self, lasts: Duration) -> anyhow::Result<()> {
        let spare = &self.cluster.spare;
        spare.wipe(self.cluster.peer_addresses())?;
        spare.machine.may_fail.set(false);
        spare.set_non_voter(random());
        spare.machine.killed.update(|count| count - 1);
        self.until_member(spare).await?;
        if spare.is_non_voter() && random() {
            self.note(&format!("{} asks for a vote", spare.machine.name));
            spare.set_non_voter(false);
            self.kill(&spare.machine, millis(100..500)).await;
            self.until_member(spare).await?;
        }
        if random_bool(0.3) {
            self.transfer(spare).await;
        }
        sleep(lasts).await;
        anyhow::ensure!(
            !spare.is_non_voter() || self.role(spare).await != Some(v1::MemberRole::Voter),
            "a non-voter was promoted"
        );
        spare.machine.may_fail.set(true);
        self.remove(spare).await?;
        spare.machine.killed.update(|count| count + 1);
        until("the removed node is down", async || !spare.machine.is_up()).await
    }

    async fn members(&self) -> Option<Vec<v1::Member>> {
        let read = v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), min_revision: 0 };
        Some(self.cluster.client().list_members(read).await.ok()?.members)
    }

    /// The node's role according to a linearizable read: `Unspecified` if it is no member, and `None` if the read fails.
    async fn role(&self, node: &Node) -> Option<v1::MemberRole> {
        let members = self.members().await?;
        Some(members.iter().find(|member| member.name == node.machine.name).map_or_default(v1::Member::role))
    }

    async fn until_member(&self, node: &Node) -> anyhow::Result<()> {
        let role = if node.is_non_voter() { v1::MemberRole::Learner } else { v1::MemberRole::Voter };
        self.note(&format!("{} joins as a {role:?}", node.machine.name));
        until(&format!("{} is a {role:?}", node.machine.name), async || self.role(node).await == Some(role))
            .await
    }

    async fn remove(&self, node: &Node) -> anyhow::Result<()> {
        self.note(&format!("{} is removed", node.machine.name));
        until(&format!("{} is removed", node.machine.name), async || {
            self.cluster.client().remove_member(node.machine.name).await.is_ok()
                || self.role(node).await == Some(v1::MemberRole::Unspecified)
        })
        .await
    }
}
