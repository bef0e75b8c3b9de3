//! Acknowledges heartbeats, on which AUTO_RECREATE leases depend (see `docs/concepts/guarantees.md`).

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{Pressure, State};

use super::{Finished, Worker};

impl Worker {
    /// Records a heartbeat. [`Self::maintain`] acknowledges it.
    pub fn beat(&mut self, number: u64, pressure: &[String]) {
        self.pressure = Pressure::of(pressure);
        self.heartbeat = self.heartbeat.max(number);
    }

    /// Makes [`Self::maintain`] compare the session's devices with the state again.
    pub fn note_new_devices(&mut self) {
        self.registered = None;
    }

    /// Acknowledges the newest heartbeat once a quorum confirms this leader, in a round that starts after the heartbeat
    /// arrived. The lease depends on this, so the leader must consider this incarnation alive.
    pub(super) fn acknowledge(&mut self, state: &State) {
        let number = self.heartbeat;
        let registered = || self.is_registered(state);
        if self.confirming || number <= self.acknowledged || !registered() {
            return;
        }
        self.confirming = true;
        let commands = self.commands.clone();
        let term = self.term;
        self.begin_task(async move { Finished::Confirmed(number, commands.confirm_heartbeats(term).await) });
    }

    /// Handles the result of a quorum confirmation.
    pub(super) fn confirmed(&mut self, number: u64, by_quorum: bool, replica: &Replica) {
        self.confirming = false;
        if !by_quorum {
            // The next heartbeat asks again.
            return;
        }
        let ack = v1::ServerMessage {
            term: self.term,
            body: Some(Body::HeartbeatAck(v1::HeartbeatAck { number })),
            ..v1::ServerMessage::default()
        };
        if self.session.outbox.try_send(Ok(ack)).is_err() {
            return; // The outbox is full. The next heartbeat is acknowledged instead.
        }
        self.acknowledged = number;
        let waited = std::mem::take(&mut self.undecided);
        self.with_state(replica, waited.len(), |worker, state| {
            if !waited.is_empty() {
                worker.reconcile(state, waited);
            }
            worker.acknowledge(state);
        });
    }
}
