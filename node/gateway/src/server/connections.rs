//! Bounds the number of connections, and the time that each may stay open without a request.
//!
//! At the limit, a new connection replaces the one that has been idle for longest. If all are busy, it replaces one of
//! the client that has the most. Slow clients therefore cannot lock others out.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::rate::client_of;

/// The time from connecting to the end of the first request's headers, including the TLS handshake.
pub(super) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time from the end of a response to the end of the next request's headers. It exceeds the 60 seconds for which
/// load balancers usually reuse a connection.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// The least time between two warnings about the limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The open connections of a listener.
pub(super) struct Connections {
    limit: usize,
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    open: HashMap<u64, Arc<Connection>>,
    next_id: u64,
    warned: Option<Instant>,
    /// Counts every [`Slot`].
    gauge: Gauge,
}

/// The open connections of one client.
#[derive(Default)]
struct Share {
    connections: usize,
    newest_id: u64,
}

/// An open connection.
pub(super) struct Connection {
    pub remote: SocketAddr,
    /// Cancelled when the connection is evicted to admit another.
    pub evicted: CancellationToken,
    activity: Mutex<Activity>,
}

#[derive(Clone, Copy)]
struct Activity {
    requests: usize,
    /// Whether a request has begun since [`Connection::flushed`] last found none.
    has_output: bool,
    idle_since: Instant,
    timeout: Duration,
}

/// Counts a connection until it is dropped.
pub(super) struct Slot {
    id: u64,
    connection: Arc<Connection>,
    table: Arc<Mutex<Table>>,
}

/// Counts a request until it is dropped.
pub(super) struct Busy(Arc<Connection>);

impl Connections {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, table: Arc::default() }
    }

    /// Keeps the number of connections in `gauge`.
    pub(super) fn counted_in(self, gauge: Gauge) -> Self {
        self.table.lock().gauge = gauge;
        self
    }

    /// `None`: the limit is reached, and this client already has its share.
    pub(super) fn admit(&self, remote: SocketAddr) -> Option<Slot> {
        let mut table = self.table.lock();
        if table.open.len() >= self.limit {
            // A flood of connections must not flood the log.
            if table.warned.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
                table.warned = Some(Instant::now());
                tracing::warn!(
                    limit = self.limit,
                    "too many connections; closing some; raise `max_requests` and the open file limit, or add a gateway"
                );
            }
            let victim = table.longest_idle().or_else(|| table.over_its_share(client_of(remote)))?;
            table.evict(victim);
        }
        let activity = Activity {
            requests: 0,
            has_output: false,
            idle_since: Instant::now(),
            timeout: FIRST_REQUEST_TIMEOUT,
        };
        let connection = Arc::new(Connection {
            remote,
            evicted: CancellationToken::new(),
            activity: Mutex::new(activity),
        });
        let id = table.next_id;
        table.next_id += 1;
        table.gauge.inc();
        table.open.insert(id, Arc::clone(&connection));
        Some(Slot { id, connection, table: Arc::clone(&self.table) })
    }

    /// Closes the connection that has been idle for longest, to free its file descriptor.
    pub(super) fn evict_idle(&self) {
        let mut table = self.table.lock();
        if let Some(victim) = table.longest_idle() {
            table.evict(victim);
        }
    }
}

impl Table {
    fn longest_idle(&self) -> Option<u64> {
        let all = self.open.iter().map(|(id, connection)| (*connection.activity.lock(), *id));
        let idle = all.filter(|(activity, _)| activity.requests == 0);
        idle.map(|(activity, id)| (activity.idle_since, id)).min().map(|(_, id)| id)
    }

    /// The newest connection of the client that has the most, unless `newcomer` would then have more than that client.
    fn over_its_share(&self, newcomer: IpAddr) -> Option<u64> {
        let mut clients = HashMap::<IpAddr, Share>::new();
        for (id, connection) in &self.open {
            let share = clients.entry(client_of(connection.remote)).or_default();
            share.connections += 1;
            share.newest_id = share.newest_id.max(*id);
        }
        let own = clients.get(&newcomer).map_or(0, |share| share.connections);
        let largest = clients.into_values().max_by_key(|share| (share.connections, share.newest_id))?;
        (largest.connections > own + 1).then_some(largest.newest_id)
    }

    fn evict(&mut self, id: u64) {
        if let Some(connection) = self.open.remove(&id) {
            connection.evicted.cancel();
        }
    }
}

impl Connection {
    pub(super) fn begin_request(self: &Arc<Self>) -> Busy {
        let mut activity = self.activity.lock();
        activity.requests += 1;
        activity.has_output = true;
        Busy(Arc::clone(self))
    }

    /// Records that all buffered output has been written.
    pub(super) fn flushed(&self) {
        let mut activity = self.activity.lock();
        activity.has_output = activity.requests > 0;
    }

    /// Whether the next bytes to write may belong to the response of a route.
    pub(super) fn has_output(&self) -> bool {
        self.activity.lock().has_output
    }

    pub(super) fn is_busy(&self) -> bool {
        self.activity.lock().requests > 0
    }

    /// Completes when the connection has been without a request for too long.
    pub(super) async fn expired(&self) {
        loop {
            let Activity { requests, idle_since, timeout, .. } = *self.activity.lock();
            let deadline = if requests == 0 { idle_since + timeout } else { Instant::now() + IDLE_TIMEOUT };
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }
}

impl Slot {
    pub(super) fn connection(&self) -> Arc<Connection> {
        Arc::clone(&self.connection)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        table.open.remove(&self.id);
        table.gauge.dec();
    }
}

impl Busy {
    /// Keeps the connection busy until it closes, as after an upgrade to WebSocket.
    pub(super) fn keep(self) {
        self.0.activity.lock().requests += 1;
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.requests -= 1;
        activity.idle_since = Instant::now();
        activity.timeout = IDLE_TIMEOUT;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    fn admit(connections: &Connections, remote: &str) -> Option<Slot> {
        connections.admit(remote.parse().unwrap())
    }

    fn evicted(slots: &[Slot]) -> Vec<bool> {
        slots.iter().map(|slot| slot.connection.evicted.is_cancelled()).collect()
    }

    #[test]
    fn the_longest_idle_connection_is_evicted() {
        let connections = Connections::new(3);
        let slots = [(); 3].map(|()| admit(&connections, "192.0.2.1:1").unwrap());
        let _busy = slots[0].connection.begin_request();
        let fourth = admit(&connections, "192.0.2.1:1").unwrap();
        assert_eq!(evicted(&slots), [false, true, false]);
        drop(fourth);
        let _fifth = admit(&connections, "192.0.2.1:1").unwrap();
        assert_eq!(evicted(&slots), [false, true, false]);
    }

    #[test]
    fn a_client_with_only_busy_connections_cannot_lock_others_out() {
        let connections = Connections::new(3);
        let slots = [1, 2, 3].map(|host| admit(&connections, &format!("[2001:db8::{host}]:1")).unwrap());
        for slot in &slots {
            slot.connection.begin_request().keep();
        }
        assert!(admit(&connections, "[2001:db8::4]:1").is_none());
        let other = admit(&connections, "192.0.2.1:1").unwrap();
        assert_eq!(evicted(&slots), [false, false, true]);
        let _busy = other.connection.begin_request();
        assert!(admit(&connections, "192.0.2.1:2").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_expires_only_without_a_request() {
        let connections = Connections::new(2);
        let began = Instant::now();
        admit(&connections, "192.0.2.1:1").unwrap().connection.expired().await;
        assert_eq!(began.elapsed().as_secs(), FIRST_REQUEST_TIMEOUT.as_secs());

        let connection = admit(&connections, "192.0.2.1:1").unwrap().connection();
        let busy = connection.begin_request();
        assert!(timeout(10 * IDLE_TIMEOUT, connection.expired()).await.is_err());
        drop(busy);
        let began = Instant::now();
        connection.expired().await;
        assert_eq!(began.elapsed().as_secs(), IDLE_TIMEOUT.as_secs());
    }
}
