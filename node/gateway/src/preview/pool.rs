//! Bounds and reuses the connections to sandboxes.
//!
//! Each connection is a stream, which counts against the cluster's limits for its namespace. Previews take only a share of
//! those, so that commands still find one. Anonymous visitors of public ports get only a share of that share, so that
//! requests with a token still find one. Operators have a reserve beside it.
//!
//! A connection holds slots while it serves a request. An unused one holds none, and is closed when a new one needs
//! the capacity.

use std::collections::HashMap;
use std::num::NonZeroU16;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use sandkeeper_client::Reason;
use sandkeeper_transport::shares::Claim;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::access::Permit;
use super::connection::{Connection, Slots};
use crate::error::ApiError;
use crate::gateway::Gateway;

/// The default of `preview_connections`. A sandbox gets 3/4 of it, and its anonymous visitors 7/8 of that, or about 1,000.
/// It leaves 1,000 of the default `user_streams` for commands.
const DEFAULT_PER_NAMESPACE: u16 = 1_536;
/// The most requests of a namespace that wait for a slot. Anonymous ones have a queue of their own.
const MAX_QUEUED: usize = 1_024;
/// How long a request waits behind a burst of short requests.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
/// How long it waits behind older ones, such as WebSockets. The client's previous request may just be releasing its slot.
const SHORTEST_WAIT: Duration = Duration::from_millis(100);
/// How long an unused connection stays open. Common servers keep theirs for at least 2 s.
const KEPT_FOR: Duration = Duration::from_secs(1);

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
struct Limits {
    all: Limit,
    /// A connection of an anonymous visitor takes one of these too.
    public: Limit,
}

impl Limits {
    fn new(owner: &str, count: usize) -> Self {
        let limit = |count: usize, kind: &str| Limit {
            free: Arc::new(Semaphore::new(count)),
            last_taken: Mutex::new(Instant::now()),
            reached: format!("{owner} has reached its limit of {count} {kind}"),
        };
        Self {
            all: limit(count, "preview connections"),
            public: limit((count * 7 / 8).max(1), "anonymous preview connections"),
        }
    }
}

struct Limit {
    free: Arc<Semaphore>,
    last_taken: Mutex<Instant>,
    /// Such as "the sandbox has reached its limit of 3 preview connections".
    reached: String,
}

impl Limit {
    /// Takes a slot for a request that arrived at `began`.
    async fn take(&self, queue: &Semaphore, began: Instant) -> Result<OwnedSemaphorePermit, ApiError> {
        let slot = if let Ok(slot) = Arc::clone(&self.free).try_acquire_owned() {
            slot
        } else {
            let _queued = queue.try_acquire().map_err(|_| self.full())?;
            // A slot that was taken recently suggests a burst of short requests, which is worth a longer wait.
            let deadline = *self.last_taken.lock() + LONGEST_WAIT;
            let deadline = deadline.clamp(began + SHORTEST_WAIT, began + LONGEST_WAIT);
            let acquired = timeout_at(deadline, Arc::clone(&self.free).acquire_owned()).await;
            acquired.ok().and_then(Result::ok).ok_or_else(|| self.full())?
        };
        *self.last_taken.lock() = Instant::now();
        Ok(slot)
    }

    fn full(&self) -> ApiError {
        let remedy = "close some, or raise `preview_connections` on the gateway";
        ApiError::limit(Reason::TooManyConnections, format!("{} at this gateway; {remedy}", self.reached))
    }
}

/// What the sandboxes of a namespace share.
struct Namespace {
    limits: Limits,
    /// Slots for operators, in addition to the limits.
    reserve: Arc<Semaphore>,
    queue: Semaphore,
    public_queue: Semaphore,
    /// The oldest first.
    unused: Mutex<Vec<UnusedConnection>>,
}

struct UnusedConnection {
    closes_at: Instant,
    connection: Connection,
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

    pub(super) fn for_sandbox(&self, namespace: &str, sandbox_id: &str) -> Arc<Pool> {
        self.sandboxes.get_or(sandbox_id, || Pool {
            limits: Limits::new("the sandbox", (self.per_namespace * 3 / 4).max(1)),
            namespace: self.namespaces.get_or(namespace, || Namespace {
                limits: Limits::new("the sandbox's namespace", self.per_namespace),
                reserve: Arc::new(Semaphore::new(self.per_namespace.div_ceil(8))),
                queue: Semaphore::new(MAX_QUEUED),
                public_queue: Semaphore::new(MAX_QUEUED),
                unused: Mutex::default(),
            }),
        })
    }
}

/// The connections to one sandbox.
pub(super) struct Pool {
    limits: Limits,
    namespace: Arc<Namespace>,
}

impl Pool {
    /// An unused connection, or else a new one.
    pub(super) async fn connection(
        self: &Arc<Self>,
        gateway: &Gateway,
        permit: &Permit,
    ) -> Result<Connection, ApiError> {
        let mut slots = self.slots(&permit.claim, permit.key.is_public()).await?;
        if let Some(connection) = self.reuse(permit, &mut slots) {
            return Ok(connection);
        }
        let request = gateway.capacity().request(&permit.claim)?;
        // The connection holds the pool, or the next request would get a new pool with free slots.
        Connection::open(gateway, permit, slots, (request, Arc::clone(self))).await
    }

    async fn slots(&self, claim: &Claim, is_public: bool) -> Result<Slots, ApiError> {
        let Namespace { limits: shared, reserve, queue, public_queue, .. } = &*self.namespace;
        if claim.is_operator()
            && let Ok(slot) = Arc::clone(reserve).try_acquire_owned()
        {
            return Ok(vec![slot]);
        }
        // The public limits come first, so that a visitor who waits for one holds nothing that other requests need.
        let limits = [&self.limits.public, &shared.public, &self.limits.all, &shared.all];
        let (limits, queue) = if is_public { (&limits[..], public_queue) } else { (&limits[2..], queue) };
        let began = Instant::now();
        let mut slots = Vec::new();
        for limit in limits {
            slots.push(limit.take(queue, began).await?);
        }
        Ok(slots)
    }

    /// Moves `slots` to an unused connection that fits. If there is none, this closes the oldest unused ones as far as
    /// a new one needs the capacity.
    fn reuse(&self, permit: &Permit, slots: &mut Slots) -> Option<Connection> {
        let mut unused = self.namespace.unused.lock();
        while let Some(index) = unused.iter().rposition(|unused| unused.connection.key == permit.key) {
            let connection = unused.remove(index).connection;
            if connection.sender.is_closed() {
                continue;
            }
            let is_open = connection.swap_slots(slots);
            if is_open {
                return Some(connection);
            }
        }
        let excess = unused.len().saturating_sub(self.namespace.limits.all.free.available_permits());
        unused.drain(..excess);
        None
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
            // The sender is only ever dropped.
            let _ = sent.await;
            let mut slots = Slots::new();
            if connection.sender.ready().await.is_err() {
                return;
            }
            let is_open = connection.swap_slots(&mut slots);
            if !is_open {
                return;
            }
            connection.is_reused = true;
            let closes_at = Instant::now() + KEPT_FOR;
            self.namespace.unused.lock().push(UnusedConnection { closes_at, connection });
            // The request that gets the slots must find the connection.
            drop(slots);
            sleep_until(closes_at).await;
            self.namespace.unused.lock().retain(|unused| unused.closes_at > closes_at);
        });
        Body::new(body.map_err(move |error| {
            let _held_by_the_body = &sending;
            error
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn take_all(pool: &Pool, claim: &Claim, is_public: bool) -> Vec<Slots> {
        let mut taken = Vec::new();
        while let Ok(slots) = pool.slots(claim, is_public).await {
            taken.push(slots);
        }
        taken
    }

    #[tokio::test(start_paused = true)]
    async fn anonymous_visitors_leave_slots_for_tokens_and_users_for_operators() {
        let pools = Pools::new(None);
        let user = Claim::namespace("team");
        let [first, second] = ["first", "second"].map(|id| pools.for_sandbox("team", id));
        let public = [take_all(&first, &user, true).await, take_all(&second, &user, true).await];
        assert_eq!(public.each_ref().map(Vec::len), [1_008, 336]);
        let refusal = second.slots(&user, true).await.unwrap_err();
        assert!(refusal.message.contains("namespace has reached its limit of 1344 anonymous"));
        let mut waiting = [&first, &second].map(|pool| Box::pin(pool.slots(&user, true)));
        assert!(waiting.iter_mut().all(|visitor| visitor.now_or_never().is_none()));
        let authorized = [take_all(&first, &user, false).await, take_all(&second, &user, false).await];
        assert_eq!(authorized.each_ref().map(Vec::len), [144, 48]);
        assert_eq!(take_all(&first, &Claim::operator(None), false).await.len(), 192);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_only_behind_recent_ones() {
        let pool = Pools::new(NonZeroU16::new(1)).for_sandbox("team", "web");
        let user = Claim::namespace("team");
        let first = pool.slots(&user, true).await.unwrap();
        let finish = async {
            tokio::time::sleep(LONGEST_WAIT / 2).await;
            drop(first);
        };
        let _second = tokio::join!(pool.slots(&user, true), finish).0.unwrap();
        for wait in [LONGEST_WAIT, SHORTEST_WAIT] {
            let began = Instant::now();
            assert_eq!(pool.slots(&user, true).await.unwrap_err().status, 429);
            assert_eq!(began.elapsed(), wait);
        }
    }
}
