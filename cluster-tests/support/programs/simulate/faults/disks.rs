//! Disks that fail, fill up or run low.

use std::cell::Cell;
use std::time::Duration;

use cluster_tests::chaos::volumes::notes::FullDisk;
use cluster_tests::liveness_log;
use tokio::time::sleep;

use super::{Injector, names};
use crate::cluster::one_of;
use crate::disk::Disk;
use crate::world::Machine;

impl Injector<'_> {
    /// Sets the share of failing calls that `kind` selects. A process that stops is restarted, and may fail again.
    pub(super) async fn fail_disks(
        &self,
        machines: &[&Machine],
        what: &str,
        kind: fn(&Disk) -> &Cell<f64>,
        lasts: Duration,
    ) -> bool {
        let share = one_of(&[0.02, 0.2, 1.0]);
        self.note(&format!("the disk of {} {what} for {lasts:?}, in {share} of the calls", names(machines)));
        let failures = || machines.iter().map(|machine| machine.disk.failures()).sum::<u64>();
        let set = |share| machines.iter().for_each(|machine| kind(&machine.disk).set(share));
        let before = failures();
        set(share);
        sleep(lasts).await;
        set(0.0);
        failures() > before
    }

    /// The audit excuses a writer that fails meanwhile.
    pub(super) async fn fail_agent_disk(&self, agent: &Machine, lasts: Duration) -> bool {
        let noted = FullDisk { agent: agent.name.to_owned(), from: liveness_log::now(), until: u64::MAX };
        self.oracle.notes().full_disks.push(noted);
        let took_effect = if rand::random() {
            self.fail_disks(&[agent], "is full", |disk| &disk.full, lasts).await
        } else {
            self.fail_disks(&[agent], "fails", |disk| &disk.failing, lasts).await
        };
        if let Some(noted) = self.oracle.notes().full_disks.last_mut() {
            noted.until = liveness_log::now();
        }
        took_effect
    }

    pub(super) async fn lower_disks(&self, machines: &[&Machine], free: u64, lasts: Duration) -> bool {
        self.note(&format!("the disk of {} has {} MiB free for {lasts:?}", names(machines), free >> 20));
        let set = |free| machines.iter().for_each(|machine| machine.disk.low.set(free));
        set(Some(free));
        sleep(lasts).await;
        set(None);
        machines.iter().any(|machine| machine.is_up())
    }
}
