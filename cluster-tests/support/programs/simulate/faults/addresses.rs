//! Machines that return at other addresses, by the steps of docs/operate/membership.md.

use std::time::Duration;

use futures::future::join_all;
use rand::random;
use sandkeeper_client::v1;
use tokio::time::sleep;

use super::{Injector, millis, names, raise};
use crate::cluster::until;
use crate::node::Node;
use crate::world::Machine;

impl Injector<'_> {
    /// One node only restarts with its new addresses. If more move, every node restarts with all of them in `--join`.
    pub async fn move_nodes(&self, moving: &[&Node], lasts: Duration) -> anyhow::Result<bool> {
        let cluster = self.cluster;
        // An operator checks one change before the next.
        let Ok(_alone) = cluster.moving.try_lock() else { return Ok(false) };
        let machines: Vec<_> = moving.iter().map(|node| &node.machine).collect();
        let restarted: Vec<_> =
            if moving.len() > 1 { cluster.all_nodes().collect() } else { moving.to_vec() };
        let stopped: Vec<_> = restarted.iter().map(|node| &node.machine).collect();
        self.while_down(&stopped, lasts, || {
            self.relocate(&machines);
            if moving.len() > 1 {
                for node in &restarted {
                    node.set_join(cluster.peer_addresses());
                }
            }
        })
        .await?;

        let servers = cluster.api_addresses();
        let stranded = cluster.agents.iter().filter(|agent| agent.host.correct_servers(&servers));
        join_all(stranded.map(|agent| self.kill(&agent.machine, millis(20..300)))).await;
        until(&format!("the cluster has the new addresses of {}", names(&machines)), async || {
            let is_current = |member: &v1::Member| {
                moving.iter().all(|node| {
                    node.machine.name != member.name || node.peer_address().to_string() == member.peer_address
                })
            };
            self.members().await.is_some_and(|members| members.iter().all(is_current))
        })
        .await?;
        Ok(true)
    }

    pub(super) async fn move_agent(&self, agent: &Machine, lasts: Duration) -> anyhow::Result<bool> {
        self.while_down(&[agent], lasts, || self.relocate(&[agent])).await.map(|()| true)
    }

    /// Kills the machines' processes, makes a change, and lets them start again after `lasts`.
    pub(super) async fn while_down(
        &self,
        machines: &[&Machine],
        lasts: Duration,
        change: impl FnOnce(),
    ) -> anyhow::Result<()> {
        self.note(&format!("{} stop for {lasts:?}", names(machines)));
        let counts: Vec<_> = machines.iter().map(|machine| &machine.killed).collect();
        raise(&counts, async {
            until("the processes are gone", async || !machines.iter().any(|machine| machine.is_up())).await?;
            change();
            sleep(lasts).await;
            Ok(())
        })
        .await
    }

    /// The machines swap addresses, or take vacant ones that others may have had. An address that is left refuses
    /// connections or is silent.
    fn relocate(&self, machines: &[&Machine]) {
        let mut places: Vec<_> = machines.iter().map(|machine| machine.place.get()).collect();
        if places.len() > 1 && random() {
            places.rotate_left(1);
        } else {
            let mut vacant = self.cluster.vacant.borrow_mut();
            let mut network = self.cluster.network.borrow_mut();
            for place in &mut places {
                network.set_silent(place.ip, random());
                vacant.push_back(*place);
                *place = vacant.pop_front().unwrap_or(*place);
                network.set_silent(place.ip, false);
            }
        }
        for (machine, place) in machines.iter().zip(places) {
            self.note(&format!("{} moves from {} to {}", machine.name, machine.ip(), place.ip));
            machine.move_to(place);
        }
    }
}
