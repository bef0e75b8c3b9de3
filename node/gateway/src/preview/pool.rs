//! Bounds and reuses the connections to sandboxes.
//!
//! Each connection is a stream, which counts against the cluster's limits for its namespace. Previews take
//! only a share of those, so that commands still find one. An open connection also keeps a sandbox from being idle.
//! Anonymous visitors of public ports get only a share of that share, so that requests with a token still find one.

use std::collections::HashMap;
use std::num::NonZeroU16;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::access::Permit;
use super::connection::Connection;
use crate::error::ApiError;
use crate::gateway::Gateway;

/// It admits 1,000 anonymous visitors to one sandbox, and leaves 1,000 of the default `user_streams` for commands.
const DEFAULT_PER_NAMESPACE: u16 = 1_536;
/// The most requests of a namespace that wait for a connection. Anonymous ones have a queue of their own.
const QUEUE: usize = 1_024;
/// A request waits this long for a connection, and up to [`LONGEST_WAIT`] while its sandbox keeps completing responses.
const SHORTEST_WAIT: Duration = Duration::from_millis(500);
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// How long an unused connection stays open. Common servers keep theirs for at least 2 s.
const KEPT_FOR: Duration = Duration::from_secs(1);
/// An older connection is not reused, so that a busy port cannot keep its slots from other ports.
const REUSED_FOR: Duration = Duration::from_secs(4);

/// Values that exist only while they are in use.
struct Registry<T>(Mutex<HashMap<String, Weak<T>>>);

impl<T> Registry<T> {
    fn get_or(&self, key: &str, create: impl FnOnce() -> T) -> Arc<T> {
        let mut all = self.0.lock();
        all.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, value| value.strong_count() > 0);
            let value = Arc::new(create());
            all.insert(key.to_owned(), Arc::downgrade(&value));
            value
        })
    }
}

/// The connections that a sandbox or a namespace may have.
struct Slots {
    all: Limit,
    /// A connection of an anonymous visitor takes one of these too.
    public: Limit,
}

struct Limit {
    free: Arc<Semaphore>,
    /// Such as "the sandbox has reached its limit of 3 preview connections".
    reached: String,
}

impl Slots {
    fn new(owner: &str, count: usize) -> Self {
        let limit = |count: usize, kind: &str| Limit {
            free: Arc::new(Semaphore::new(count)),
            reached: format!("{owner} has reached its limit of {count} {kind}"),
        };
        Self {
            all: limit(count, "preview connections"),
            public: limit((count * 7 / 8).max(1), "anonymous preview connections"),
        }
    }
}

/// What the sandboxes of a namespace share.
struct Namespace {
    slots: Slots,
    queue: Semaphore,
    public_queue: Semaphore,
}

/// The pools of all sandboxes.
pub(super) struct Pools {
    per_namespace: usize,
    namespaces: Registry<Namespace>,
    sandboxes: Registry<Pool>,
}

impl Pools {
    pub(super) fn new(per_namespace: Option<NonZeroU16>) -> Self {
        Self {
            per_namespace: per_namespace.map_or(DEFAULT_PER_NAMESPACE, NonZeroU16::get).into(),
            namespaces: Registry(Mutex::default()),
            sandboxes: Registry(Mutex::default()),
        }
    }

    pub(super) fn of(&self, namespace: &str, sandbox_id: &str) -> Arc<Pool> {
        self.sandboxes.get_or(sandbox_id, || Pool {
            slots: Slots::new("the sandbox", (self.per_namespace * 3 / 4).max(1)),
            namespace: self.namespaces.get_or(namespace, || Namespace {
                slots: Slots::new("the sandbox's namespace", self.per_namespace),
                queue: Semaphore::new(QUEUE),
                public_queue: Semaphore::new(QUEUE),
            }),
            last_response: Mutex::new(Instant::now()),
            unused: Mutex::default(),
            returned: Notify::new(),
        })
    }
}

/// The connections to one sandbox.
pub(super) struct Pool {
    slots: Slots,
    namespace: Arc<Namespace>,
    /// When a response was last completed.
    last_response: Mutex<Instant>,
    /// With the time at which each is closed.
    unused: Mutex<Vec<(Instant, Connection)>>,
    returned: Notify,
}

impl Pool {
    /// An unused connection or a new one, whichever is available first.
    pub(super) async fn connection(
        self: &Arc<Self>,
        gateway: &Gateway,
        permit: &Permit,
        is_public: bool,
    ) -> Result<Connection, ApiError> {
        let request = gateway.capacity().request(&permit.claim)?;
        let queue = if is_public { &self.namespace.public_queue } else { &self.namespace.queue };
        let place = queue.try_acquire().map_err(|_| self.full(is_public))?;
        let slots = tokio::select! {
            biased;
            connection = self.next_unused(permit) => return Ok(connection),
            Some(slots) = self.free_slots(is_public) => slots,
            () = self.stalled() => return Err(self.full(is_public)),
        };
        drop(place);
        // The connection holds the pool, or the next request would get a new pool with free slots.
        Connection::open(gateway, permit, (slots, request, Arc::clone(self))).await
    }

    /// The public limits come first, so that a visitor who waits for one holds nothing that other requests need.
    fn limits(&self, is_public: bool) -> Vec<&Limit> {
        let (own, shared) = (&self.slots, &self.namespace.slots);
        let public = [&own.public, &shared.public].into_iter().filter(|_| is_public);
        public.chain([&own.all, &shared.all]).collect()
    }

    fn full(&self, is_public: bool) -> ApiError {
        // Requests that wait for a later limit hold slots of the earlier ones.
        let limit = self.limits(is_public).into_iter().rfind(|limit| limit.free.available_permits() == 0);
        let reached = &limit.unwrap_or(&self.namespace.slots.all).reached;
        let message =
            format!("{reached} at this gateway; close some, or raise `preview_connections` on the gateway");
        ApiError::limit("TOO_MANY_CONNECTIONS", message)
    }

    /// Completes when further waiting is pointless, as when WebSockets hold all connections.
    async fn stalled(&self) {
        let began = Instant::now();
        loop {
            // By then, the connection of that response has been reused or closed.
            let released = *self.last_response.lock() + 2 * KEPT_FOR;
            let deadline = released.clamp(began + SHORTEST_WAIT, began + LONGEST_WAIT);
            if deadline <= Instant::now() {
                return;
            }
            sleep_until(deadline).await;
        }
    }

    async fn free_slots(&self, is_public: bool) -> Option<Vec<OwnedSemaphorePermit>> {
        let mut taken = Vec::new();
        for limit in self.limits(is_public) {
            taken.push(Arc::clone(&limit.free).acquire_owned().await.ok()?);
        }
        Some(taken)
    }

    async fn next_unused(&self, permit: &Permit) -> Connection {
        loop {
            let returned = pin!(self.returned.notified());
            {
                let mut unused = self.unused.lock();
                let fits =
                    |(_, open): &(Instant, Connection)| open.key == permit.key && !open.sender.is_closed();
                if let Some(index) = unused.iter().rposition(fits) {
                    return unused.remove(index).1;
                }
            }
            returned.await;
        }
    }

    /// Returns `body` for the client, and offers its connection to other requests when the body has been sent.
    pub(super) fn reuse_after(
        self: Arc<Self>,
        gateway: &Gateway,
        mut connection: Connection,
        body: Incoming,
    ) -> Body {
        let (sending, sent) = oneshot::channel::<()>();
        gateway.tasks().spawn(async move {
            let last_reuse = connection.opened + REUSED_FOR;
            let finished = async {
                // The sender is only ever dropped.
                let _ = sent.await;
                *self.last_response.lock() = Instant::now();
                connection.sender.ready().await
            };
            if !matches!(timeout_at(last_reuse, finished).await, Ok(Ok(()))) || Instant::now() > last_reuse {
                return;
            }
            connection.is_reused = true;
            let closes = Instant::now() + KEPT_FOR;
            self.unused.lock().push((closes, connection));
            self.returned.notify_waiters();
            sleep_until(closes).await;
            self.unused.lock().retain(|(time, _)| *time > closes);
        });
        Body::new(body.map_err(move |error| {
            let _held_by_the_body = &sending;
            error
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures::FutureExt;

    use super::*;

    fn take_all(pool: &Pool, is_public: bool) -> Vec<Vec<OwnedSemaphorePermit>> {
        from_fn(|| pool.free_slots(is_public).now_or_never().flatten()).collect()
    }

    #[test]
    fn anonymous_visitors_leave_slots_of_the_sandbox_and_of_the_namespace() {
        let pools = Pools::new(None);
        let [first, second] = ["first", "second"].map(|id| pools.of("team", id));
        let public = [take_all(&first, true), take_all(&second, true)];
        assert_eq!(public.each_ref().map(Vec::len), [1_008, 336]);
        assert!(first.full(true).message.contains("namespace has reached its limit of 1344 anonymous"));
        let mut waiting = [&first, &second].map(|pool| Box::pin(pool.free_slots(true)));
        assert!(waiting.iter_mut().all(|visitor| visitor.now_or_never().is_none()));
        let authorized = [take_all(&first, false), take_all(&second, false)];
        assert_eq!(authorized.each_ref().map(Vec::len), [144, 48]);
    }

    #[test]
    fn a_single_slot_also_serves_public_ports() {
        assert_eq!(take_all(&Pools::new(NonZeroU16::new(1)).of("team", "web"), true).len(), 1);
    }
}
