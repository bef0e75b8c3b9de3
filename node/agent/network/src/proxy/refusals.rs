//! The refusals of the egress proxy that wait for a heartbeat, which takes them to a control node's audit log.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_proto::v1;
use tokio::sync::Notify;

const MAX_WAITING: usize = 4_096;
const MAX_IN_HEARTBEAT: usize = 256;

/// A bounded queue. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Refusals {
    queue: Arc<Mutex<Queue>>,
    urgent: Arc<Notify>,
}

/// The refusals of one heartbeat.
#[derive(Debug)]
pub struct RefusalBatch {
    pub refusals: Vec<v1::EgressRefusal>,
    /// How many the full queue has dropped since the previous batch.
    pub dropped: u64,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<v1::EgressRefusal>,
    dropped: u64,
}

impl Refusals {
    pub(crate) fn add(&self, sandbox_id: &str, entries: Vec<v1::EgressLogEntry>) {
        let Queue { waiting, dropped } = &mut *self.queue.lock();
        let refusal = |entry| v1::EgressRefusal { sandbox_id: sandbox_id.to_owned(), entry: Some(entry) };
        waiting.extend(entries.into_iter().map(refusal));
        let excess = waiting.len().saturating_sub(MAX_WAITING);
        waiting.drain(..excess);
        *dropped += excess as u64;
    }

    /// Asks for a heartbeat now if a sandbox that ends has refusals. Control nodes are about to forget its name.
    pub(crate) fn flush(&self, sandbox_id: &str) {
        if self.queue.lock().waiting.iter().any(|refusal| refusal.sandbox_id == sandbox_id) {
            self.urgent.notify_one();
        }
    }

    /// Returns to one caller when refusals cannot wait for the next heartbeat.
    pub async fn urgent(&self) {
        self.urgent.notified().await;
    }

    /// Removes as many of the oldest refusals as one heartbeat holds.
    pub fn take_batch(&self) -> RefusalBatch {
        let Queue { waiting, dropped } = &mut *self.queue.lock();
        let refusals = waiting.drain(..waiting.len().min(MAX_IN_HEARTBEAT)).collect();
        RefusalBatch { refusals, dropped: std::mem::take(dropped) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overflow_is_counted_once() {
        let refusals = Refusals::default();
        refusals.add("a", vec![v1::EgressLogEntry::default(); MAX_WAITING + 3]);
        let taken =
            [refusals.take_batch(), refusals.take_batch()].map(|batch| (batch.refusals.len(), batch.dropped));
        assert_eq!(taken, [(MAX_IN_HEARTBEAT, 3), (MAX_IN_HEARTBEAT, 0)]);
    }
}
