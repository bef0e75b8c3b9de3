//! Faults of an otherwise healthy cluster, with a probe of its reaction.

use std::time::Duration;

use cluster_tests::chaos::probes::Probes;
use cluster_tests::chaos::workload::DOOMED;

use super::{Injector, raise};
use crate::cluster::{LOW_WATER, WITHIN};

/// The new leader surveys the voters' disks in this time, and so learns that the fault is over.
const DISK_SURVEY: Duration = Duration::from_secs(3);

impl Injector<'_> {
    pub fn probes(&self) -> Probes<'_> {
        Probes::new(self.oracle, &self.cluster.apis(), WITHIN)
    }

    pub(super) async fn kill_doomed_agent(&self) -> bool {
        let Some(agent) = self.cluster.agents.iter().find(|agent| agent.machine.name == DOOMED) else {
            return false;
        };
        self.probes().pair_is_ready().await;
        self.note(&format!("{DOOMED} is killed"));
        raise(&[&agent.machine.killed], self.probes().dead_agent_is_avoided()).await;
        true
    }

    pub(super) async fn lower_leaders_disk(&self) -> bool {
        let Some(leader) = self.cluster.leader().await else { return false };
        let machine = &leader.machine;
        self.note(&format!("the disk of the leader {} is low", machine.name));
        machine.disk.low.set(Some(LOW_WATER / 4 * 3));
        self.probes().leader_hands_over(machine.name).await;
        machine.disk.low.set(None);
        tokio::time::sleep(DISK_SURVEY).await;
        true
    }
}
