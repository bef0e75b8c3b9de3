//! The budgets of one port. Ports share none, so clients cannot crowd out Raft or health checks.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::budget::Budget;

/// The most bytes of requests that wait for their clients.
const UNFINISHED_BYTES: usize = 64 * 1024 * 1024;
/// The most bytes of requests that wait for their handlers. A paused stream counts as its whole window.
const UNREAD_BYTES: usize = 384 * 1024 * 1024;
/// The most bytes of both kinds for public methods, whose callers must not be able to evict others.
const PUBLIC_BYTES: usize = 16 * 1024 * 1024;

/// How often the bounds were enforced.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    pub(super) uploads_timed_out: Counter,
    pub(super) uploads_evicted: Counter,
    pub(super) connections_dropped: Counter,
}

impl Counters {
    pub fn register(&self, to: &mut Registry) {
        let Self { uploads_timed_out, uploads_evicted, connections_dropped } = self.clone();
        to.register("uploads_timed_out", "Calls whose request did not arrive in time", uploads_timed_out);
        to.register(
            "uploads_evicted",
            "Calls ended to bound the memory of buffered requests",
            uploads_evicted,
        );
        to.register(
            "connections_dropped",
            "Connections closed for being stalled, idle or too many",
            connections_dropped,
        );
    }
}

/// The limits of one port.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// How long a client may take to send one message.
    pub timeout: Duration,
    /// The largest gRPC message, or the largest HTTP/1 request.
    pub max_message_bytes: usize,
    /// The bytes that HTTP/2 buffers for a stream that is not being read.
    pub stream_window: usize,
    /// The most connections that have not made an authorized call.
    pub untrusted_connections: usize,
}

pub(super) struct Port {
    pub(super) timeout: Duration,
    pub(super) max_message_bytes: usize,
    pub(super) stream_window: usize,
    pub(super) unfinished: Arc<Budget>,
    pub(super) unread: Arc<Budget>,
    pub(super) public: Arc<Budget>,
    pub(super) untrusted: Arc<Budget>,
    pub(super) counters: Counters,
}

impl Port {
    pub(super) fn new(bounds: Bounds, counters: Counters) -> Self {
        let Bounds { timeout, max_message_bytes, stream_window, untrusted_connections } = bounds;
        Self {
            timeout,
            max_message_bytes,
            stream_window,
            unfinished: Budget::new(UNFINISHED_BYTES),
            unread: Budget::new(UNREAD_BYTES),
            public: Budget::new(PUBLIC_BYTES),
            untrusted: Budget::new(untrusted_connections),
            counters,
        }
    }
}
