//! Wall clocks that jump.

use std::time::Duration;

use rand::{random, random_range};
use tokio::time::sleep;

use super::{Injector, millis, names, raise};
use crate::cluster::one_of;
use crate::world::Machine;

/// The cluster corrects its time this long after its clocks, if nothing else fails.
const CORRECTED: Duration = Duration::from_secs(20);

impl Injector<'_> {
    pub(super) async fn shift_clock(&self, machine: &Machine, lasts: Duration) -> bool {
        let seconds = one_of(&[-1, 1]) * random_range(1..one_of(&[10, 7_200]));
        self.shift_clocks(&[machine], seconds, sleep(lasts)).await;
        machine.is_up()
    }

    /// Half of the time, the nodes also restart with the wrong time.
    pub(super) async fn shift_all_clocks(&self, nodes: &[&Machine], lasts: Duration) -> bool {
        // A restart ahead looks like downtime. A longer one would end the retention of requests that clients still retry.
        let seconds = one_of(&[-1, 1, 1]) * random_range(20..60);
        let killed: Vec<_> = nodes.iter().map(|machine| &machine.killed).collect();
        let meanwhile = async {
            if random() {
                self.note("all nodes restart");
                raise(&killed, sleep(millis(20..300))).await;
            }
            sleep(lasts + Duration::from_secs(1)).await;
        };
        self.shift_clocks(nodes, seconds, meanwhile).await;
        true
    }

    /// Shifts add up, because these faults overlap.
    async fn shift_clocks(&self, machines: &[&Machine], seconds: i64, meanwhile: impl Future<Output = ()>) {
        self.note(&format!("the wall clocks of {} jump by {seconds} s", names(machines)));
        let shift = |by: i64| {
            for machine in machines {
                machine.shift_seconds.update(|shift| shift + by);
            }
            self.note_clocks();
        };
        shift(seconds);
        meanwhile.await;
        self.note(&format!("the wall clocks of {} jump back", names(machines)));
        shift(-seconds);
    }

    /// Tells the audit until when a node's wall clock was wrong, which can shorten the retention of objects.
    pub(super) fn note_clocks(&self) {
        let until = &mut self.oracle.notes().clock_shifted_until;
        *until = if self.cluster.all_nodes().any(|node| node.machine.has_wrong_time()) {
            Duration::MAX
        } else {
            (self.oracle.now() + CORRECTED).min(*until)
        };
    }
}
