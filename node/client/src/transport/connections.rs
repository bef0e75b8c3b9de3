//! The connections to one server.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_transport::address::Address;
use sandkeeper_transport::tls::Dialer;
use sandkeeper_transport::{Keepalive, SourcePort, endpoint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::transport::{Channel, Endpoint};

use crate::error::ConfigError;

/// A silent host is abandoned after this time, so that the next server is tried well within the default deadline.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Detects a hung or vanished server within four seconds, even during a call that waits for a long time.
const KEEPALIVE: Keepalive = Keepalive { interval: Duration::from_secs(2), timeout: Duration::from_secs(2) };

/// The connection's flow-control window in bytes: the HTTP/2 maximum. Each call has its own window. With a smaller
/// shared one, a few unread watches would block every other call.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// The most concurrent calls per connection. A server allows 1,024, and one more would block all later calls.
const MAX_CALLS: usize = 512;

/// The ping interval on a connection dedicated to one stream.
const STREAM_PING_INTERVAL: Duration = Duration::from_secs(10);
/// The ping timeout on such a connection. A brief network outage must not end a long-lived shell.
const STREAM_PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The largest HTTP/2 frame on such a connection. A frame that holds a whole message is written without a copy.
const STREAM_FRAME_BYTES: u32 = 512 * 1024;

/// How many dedicated connections are kept after their streams have ended.
const SPARE_CONNECTIONS: usize = 8;

/// How many log streams get a heartbeat every second, and so notice a frozen server early. The heartbeats of further
/// streams back off while they are idle.
pub(crate) const STEADY_HEARTBEATS: usize = 4;

/// A control node and the connections to it.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) connections: Connections,
}

impl Server {
    pub(crate) fn new(address: String, dialer: &Dialer) -> Result<Self, ConfigError> {
        let bad =
            |reason: &str| ConfigError::BadAddress { address: address.clone(), reason: reason.to_owned() };
        address.parse::<Address>().map_err(|error| bad(&error.to_string()))?;
        let endpoint = endpoint(&address, KEEPALIVE)
            .map_err(|error| bad(&error.to_string()))?
            .initial_connection_window_size(CONNECTION_WINDOW);
        Ok(Self { connections: Connections::new(endpoint, dialer.clone()), address })
    }
}

/// A pool that starts with one connection and grows when all are full. Clones share the pool.
#[derive(Clone, Debug)]
pub(crate) struct Connections {
    endpoint: Endpoint,
    dialer: Dialer,
    /// Never empty.
    shared: Arc<Mutex<Vec<Shared>>>,
    spare: Arc<Mutex<Vec<Dedicated>>>,
    steady_heartbeats: Arc<Semaphore>,
}

/// A dedicated connection that can serve another stream later, which saves the handshakes.
#[derive(Clone, Debug)]
pub(crate) struct Reusable {
    connection: Dedicated,
    spare: Arc<Mutex<Vec<Dedicated>>>,
}

#[derive(Clone, Debug)]
struct Dedicated {
    channel: Channel,
    port: SourcePort,
}

impl Reusable {
    pub(crate) fn channel(&self) -> Channel {
        self.connection.channel.clone()
    }

    /// Whether the server sees another connection than this one, given the source port that it reports.
    pub(crate) fn is_proxied(&self, seen_port: u32) -> bool {
        seen_port != 0 && self.connection.port.get().is_some_and(|port| u32::from(port) != seen_port)
    }

    /// Keeps the connection. Call this only if its stream ended cleanly.
    pub(crate) fn release(self) {
        let mut spare = self.spare.lock();
        if spare.len() < SPARE_CONNECTIONS {
            spare.push(self.connection);
        }
    }
}

/// A connection that calls share.
#[derive(Debug)]
struct Shared {
    channel: Channel,
    /// Each call holds a clone.
    calls: Arc<()>,
}

/// One call's use of a shared connection.
pub(crate) struct Lease {
    pub(crate) channel: Channel,
    pub(crate) slot: CallSlot,
}

/// A result, and the index of the server that it came from.
pub(crate) struct Served<T> {
    pub(crate) server: usize,
    pub(crate) response: T,
}

/// Counts a call against its connection until dropped.
#[derive(Clone, Debug)]
#[must_use]
pub(crate) struct CallSlot(#[expect(dead_code, reason = "it is only counted")] Arc<()>);

impl Connections {
    /// A pool that connects on first use.
    pub(crate) fn new(endpoint: Endpoint, dialer: Dialer) -> Self {
        let first = Shared { channel: dialer.connect_lazy(&endpoint, CONNECT_TIMEOUT), calls: Arc::new(()) };
        Self {
            endpoint,
            dialer,
            shared: Arc::new(Mutex::new(vec![first])),
            spare: Arc::default(),
            steady_heartbeats: Arc::new(Semaphore::new(STEADY_HEARTBEATS)),
        }
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// One of the [`STEADY_HEARTBEATS`], if any is free.
    pub(crate) fn steady_heartbeat(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.steady_heartbeats).try_acquire_owned().ok()
    }

    /// A shared connection with a slot for one more call.
    pub(crate) fn lease(&self) -> Lease {
        let mut shared = self.shared.lock();
        // The count includes the pool's own reference.
        if let Some(open) = shared.iter().find(|open| Arc::strong_count(&open.calls) <= MAX_CALLS) {
            return Lease { channel: open.channel.clone(), slot: CallSlot(Arc::clone(&open.calls)) };
        }
        let channel = self.dialer.connect_lazy(&self.endpoint, CONNECT_TIMEOUT);
        let calls = Arc::new(());
        shared.push(Shared { channel: channel.clone(), calls: Arc::clone(&calls) });
        Lease { channel, slot: CallSlot(calls) }
    }

    /// As [`Self::dedicated`], but prefers a connection that was released.
    pub(crate) fn reusable(&self) -> Reusable {
        let spare = self.spare.lock().pop();
        let connection = spare.unwrap_or_else(|| self.connect_dedicated());
        Reusable { connection, spare: Arc::clone(&self.spare) }
    }

    /// A new connection for one stream, whose reader may stall indefinitely.
    pub(crate) fn dedicated(&self) -> Channel {
        self.connect_dedicated().channel
    }

    fn connect_dedicated(&self) -> Dedicated {
        let endpoint = self.endpoint.clone().http2_keep_alive_interval(STREAM_PING_INTERVAL);
        let endpoint = endpoint.keep_alive_timeout(STREAM_PING_TIMEOUT).max_frame_size(STREAM_FRAME_BYTES);
        let port = SourcePort::default();
        Dedicated { channel: self.dialer.connect_lazy_from(&endpoint, CONNECT_TIMEOUT, port.clone()), port }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_pool_opens_another_connection() {
        let connections = Connections::new(Endpoint::from_static("http://127.0.0.1:1"), Dialer::default());
        let mut slots: Vec<_> = (0..MAX_CALLS).map(|_| connections.lease().slot).collect();
        assert_eq!(connections.shared.lock().len(), 1);
        slots.push(connections.lease().slot);
        assert_eq!(connections.shared.lock().len(), 2);
        slots.clear();
        let _slot = connections.lease();
        assert_eq!(connections.shared.lock().len(), 2, "the first one has slots again");
    }
}
