//! Forwards bytes over an impaired link.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Counters, Party, Quality, Shared};

/// The size of one read.
const BUFFER: usize = 16 * 1024;
/// The maximum number of buffers in flight.
const ON_THE_WAY: usize = 256;
/// The minimum delay of a lost packet: the kernel's shortest retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);
/// The payload of a packet on a real network. Loopback packets are larger.
const PACKET: usize = 1_448;

/// One direction of a connection.
pub(super) struct Way {
    way: Option<(Party, Party)>,
    shared: Arc<Shared>,
}

impl Way {
    pub(super) fn new(way: Option<(Party, Party)>, shared: Arc<Shared>) -> Self {
        Self { way, shared }
    }

    fn quality(&self) -> Quality {
        let Some(way) = self.way else { return Quality::default() };
        self.shared.conditions.borrow().get(&way).copied().unwrap_or_default()
    }

    /// Waits while the link is cut. Returns false on shutdown.
    async fn opened(&self) -> bool {
        let Some(way) = self.way else { return true };
        if !self.quality().cut {
            return true;
        }
        self.shared.hold(way);
        let mut conditions = self.shared.conditions.subscribe();
        conditions
            .wait_for(|conditions| !conditions.get(&way).is_some_and(|quality| quality.cut))
            .await
            .is_ok()
    }

    /// The delay that packet loss adds to this many bytes.
    fn lost(&self, bytes: usize, loss: f64) -> Duration {
        let packets = bytes.div_ceil(PACKET);
        let lost = (0..packets).filter(|_| rand::rng().random_bool(loss.clamp(0.0, 1.0))).count();
        if lost > 0 {
            Counters::count(&self.shared.counters.lost);
        }
        RETRANSMISSION * u32::try_from(lost).unwrap_or(u32::MAX)
    }
}

/// Forwards one direction with the link's quality, until the stream ends.
pub(super) async fn carry(from: OwnedReadHalf, to: OwnedWriteHalf, way: Way) {
    let (queue, waiting) = mpsc::channel(ON_THE_WAY);
    let mut delivering = pin!(deliver(to, waiting, &way));
    tokio::select! {
        () = &mut delivering => return,
        // Data in flight is still delivered.
        () = take(from, queue, &way) => {}
    }
    delivering.await;
}

/// Reads data, and queues it with its delivery time.
async fn take(mut from: OwnedReadHalf, queue: mpsc::Sender<(Instant, Vec<u8>)>, way: &Way) {
    let mut buffer = vec![0; BUFFER];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        let quality = way.quality();
        if let Some(rate) = quality.rate {
            Counters::count(&way.shared.counters.throttled);
            sleep(Duration::from_secs_f64(read as f64 / rate as f64)).await;
        }
        let held_up = if quality.loss > 0.0 { way.lost(read, quality.loss) } else { Duration::ZERO };
        if !quality.delay.is_zero() {
            Counters::count(&way.shared.counters.delayed);
        }
        let arrives = Instant::now() + quality.delay + held_up;
        if queue.send((arrives, buffer[..read].to_vec())).await.is_err() {
            return;
        }
    }
}

/// Writes data in order when it is due.
async fn deliver(mut to: OwnedWriteHalf, mut waiting: mpsc::Receiver<(Instant, Vec<u8>)>, way: &Way) {
    while let Some((arrives, bytes)) = waiting.recv().await {
        sleep_until(arrives).await;
        if !way.opened().await || to.write_all(&bytes).await.is_err() {
            return;
        }
    }
    // A cut also holds back the end of the stream.
    way.opened().await;
}
