//! Passes the leader's volume plans to the volume manager, and reports the manager's inventory to that leader.

use std::future::pending;
use std::time::Duration;

use sandkeeper_proto::v1;
use sandkeeper_volumes::{Inventory, Volumes};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::plan::PlanSource;
use crate::wire;

/// The shortest time between an inventory and the next one that a change causes. Changes within it are coalesced.
const INTERVAL: Duration = Duration::from_millis(20);

/// The agent's side of the volume protocol.
pub(crate) struct VolumeSync {
    manager: Volumes,
    inventory: watch::Receiver<Inventory>,
    /// The command that delivered the newest plan. `None`: nobody expects an inventory.
    source: Option<PlanSource>,
    /// A plan or a change has not been reported.
    is_due: bool,
    /// The newest plan was partial, so its sender understands partial inventories.
    is_incremental: bool,
    /// A complete plan still waits for its inventory.
    owes_complete: bool,
    not_before: Instant,
}

impl VolumeSync {
    pub(crate) fn new(manager: Volumes) -> Self {
        let inventory = manager.inventory();
        Self {
            manager,
            inventory,
            source: None,
            is_due: false,
            is_incremental: false,
            owes_complete: false,
            not_before: Instant::now(),
        }
    }

    /// Makes the manager follow `plan`.
    pub(crate) fn apply(&mut self, source: PlanSource, cluster_id: &str, plan: v1::VolumePlan) {
        if plan.changed.is_some()
            && self.source != Some(PlanSource { sequence: plan.base_sequence, ..source })
        {
            // The leader sends a complete plan when this one is not acknowledged.
            return;
        }
        self.is_incremental = plan.changed.is_some();
        self.owes_complete |= !self.is_incremental;
        self.manager.apply(cluster_id, plan);
        self.source = Some(source);
        self.is_due = true;
    }

    /// Waits for a change that has to be reported. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        if self.source.is_none() {
            return pending().await;
        }
        if Instant::now() < self.not_before {
            sleep_until(self.not_before).await;
        }
        if self.inventory.changed().await.is_err() {
            return pending().await;
        }
        self.is_due = true;
    }

    /// The inventory for the leader's session, if one is due. A session that delivered no plan gets none, and
    /// none is reported before the manager has found its copies.
    pub(crate) fn take_report(&mut self, session: u64) -> Option<v1::AgentMessage> {
        self.source.take_if(|source| source.session != session);
        if self.manager.is_recovering() {
            return None;
        }
        let source = self.source.filter(|_| self.is_due)?;
        self.is_due = false;
        self.not_before = Instant::now() + INTERVAL;
        self.inventory.mark_unchanged();
        let complete = self.owes_complete || !self.is_incremental;
        self.owes_complete = false;
        let (inventory, changed) = self.manager.take_inventory(complete);
        Some(wire::volume_inventory(source, inventory, changed))
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_volumes::Config;

    use super::*;

    #[tokio::test]
    async fn only_a_partial_plan_gets_a_partial_inventory() {
        let mut sync = VolumeSync::new(Volumes::simulated(Config::new("unused")));
        let mut copies_after = async |sequence, base: Option<u64>, ids: &[&str]| {
            let volume_ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
            let assign =
                |volume_id| v1::VolumeAssignment { volume_id, copy_expected: true, ..Default::default() };
            let plan = v1::VolumePlan {
                assignments: volume_ids.iter().cloned().map(assign).collect(),
                changed: base.map(|_| v1::ChangedVolumes { volume_ids }),
                base_sequence: base.unwrap_or(0),
                ..Default::default()
            };
            sync.apply(PlanSource { session: 1, term: 1, sequence }, "cluster", plan);
            tokio::task::yield_now().await;
            let v1::agent_message::Body::VolumeInventory(found) = sync.take_report(1)?.body? else {
                return None;
            };
            Some((found.copies.len(), found.changed.is_some()))
        };
        assert_eq!(copies_after(1, None, &["a", "b"]).await, Some((2, false)));
        assert_eq!(copies_after(2, Some(1), &["c"]).await, Some((1, true)));
        assert_eq!(copies_after(4, Some(3), &["d"]).await, None, "it changes another plan");
        assert_eq!(copies_after(5, None, &["a", "b", "c"]).await, Some((3, false)));
    }

    #[tokio::test]
    async fn the_first_inventory_waits_for_the_recovery() {
        let dir = tempfile::tempdir().unwrap();
        let lock = std::fs::File::create(dir.path().join("lock")).unwrap();
        lock.lock().unwrap();
        let mut sync = VolumeSync::new(Volumes::open(Config::new(dir.path())).await.unwrap());
        sync.apply(PlanSource { session: 1, term: 1, sequence: 1 }, "cluster", v1::VolumePlan::default());
        assert_eq!(sync.take_report(1), None);

        drop(lock);
        tokio::time::timeout(Duration::from_secs(60), sync.changed()).await.unwrap();
        assert!(sync.take_report(1).is_some());
    }
}
