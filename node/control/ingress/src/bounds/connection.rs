//! What the calls of one connection share with its socket.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Context;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use sandkeeper_transport::shares::{Full, Permit};

use super::budget::{Charge, Holder};
use super::port::Port;

/// This many paused streams can use up half of a connection's flow-control window, which may stop all of its streams.
const BLOCKING_STREAMS: usize = 4;
/// An untrusted connection counts once more each time that it has sent this much, because HTTP/2 buffers an unfinished
/// frame out of reach of the other budgets.
const BYTES_PER_WEIGHT: usize = 64 * 1024;
/// The weight of the most that HTTP/2 buffers: a header block of six of the largest frames.
const MAX_WEIGHT: usize = 12;

/// A connection is untrusted until it makes an authorized call. A port keeps only its newest untrusted connections.
pub(super) struct Connection {
    trusted: AtomicBool,
    /// Counts the connection against the namespace whose call made it trusted.
    permit: OnceLock<Permit>,
    untrusted: Mutex<Charge>,
    evicted: AtomicBool,
    socket: AtomicWaker,
    paused_streams: AtomicUsize,
    dropped: Counter,
}

impl Connection {
    pub(super) fn accept(port: &Port) -> Arc<Self> {
        let connection = Arc::new_cyclic(|connection: &Weak<Self>| Self {
            trusted: AtomicBool::new(false),
            permit: OnceLock::new(),
            untrusted: Mutex::new(port.untrusted.charge(connection.clone())),
            evicted: AtomicBool::new(false),
            socket: AtomicWaker::new(),
            paused_streams: AtomicUsize::new(0),
            dropped: port.counters.connections_dropped.clone(),
        });
        connection.renew();
        port.untrusted.enforce();
        connection
    }

    /// Makes this the newest untrusted connection.
    pub(super) fn renew(&self) {
        let mut charge = self.untrusted.lock();
        // A charge's age counts from when it last rose from zero.
        charge.set(0);
        charge.set(1);
    }

    /// Counts an untrusted connection by the bytes that it has sent in all.
    pub(super) fn weigh(&self, port: &Port, received: usize) {
        if received < BYTES_PER_WEIGHT || self.trusted.load(Ordering::Relaxed) {
            return;
        }
        let mut charge = self.untrusted.lock();
        // It may have become trusted meanwhile.
        let is_exceeded = !self.trusted.load(Ordering::Relaxed)
            && charge.set(MAX_WEIGHT.min(1 + received / BYTES_PER_WEIGHT));
        drop(charge);
        if is_exceeded {
            port.untrusted.enforce();
        }
    }

    pub(super) fn trust(&self) {
        if !self.trusted.load(Ordering::Relaxed) {
            self.trusted.store(true, Ordering::Relaxed);
            self.untrusted.lock().set(0);
        }
    }

    pub(super) fn trust_within(&self, permit: impl FnOnce() -> Result<Permit, Full>) -> Result<(), Full> {
        if !self.trusted.load(Ordering::Relaxed) {
            let permit = permit()?;
            self.permit.get_or_init(|| permit);
            self.trust();
        }
        Ok(())
    }

    /// Whether the socket must be closed. If not, the task is woken when that changes.
    pub(super) fn poll_evicted(&self, cx: &Context<'_>) -> bool {
        if self.trusted.load(Ordering::Relaxed) {
            return false;
        }
        self.socket.register(cx.waker());
        self.evicted.load(Ordering::Acquire)
    }

    /// Records that a stream was paused or resumed.
    pub(super) fn count_paused(&self, paused: bool) {
        if paused {
            self.paused_streams.fetch_add(1, Ordering::Relaxed);
        } else {
            self.paused_streams.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whether this node's backpressure may be what keeps the client from sending.
    pub(super) fn may_be_blocked(&self) -> bool {
        self.paused_streams.load(Ordering::Relaxed) >= BLOCKING_STREAMS
    }

    /// Counts the connection as closed by a limit.
    pub(super) fn count_dropped(&self) {
        self.dropped.inc();
    }
}

impl Holder for Connection {
    fn evict(&self) {
        self.evicted.store(true, Ordering::Release);
        self.socket.wake();
    }
}
