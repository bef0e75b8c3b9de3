//! Sends concurrent writes through shared streams, which costs less than a call for each.
//!
//! When a write succeeds while another is in progress, the client opens a *session* with each server in the background.
//! No write waits for that. Every session reports the leader's term, so the client finds the leader without knowing its
//! address, and leaves a frozen one as soon as a follower does.
//!
//! Only the first attempt of a write uses a session. Retries are plain calls with the same request ID, so a session that
//! breaks fails no write.

mod session;
mod sessions;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use sandkeeper_proto::multiplex::MAX_WRITE_BYTES;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use self::sessions::{Choice, Sessions};
use super::connections::{Lease, Served, Server};
use super::metadata::{Metadata, WriteMetadata};
use crate::failure::Failure;
use crate::v1;

/// The sessions of a client and its clones. They end when it is dropped.
pub(crate) struct Multiplexer {
    servers: Vec<Server>,
    /// The credentials that the client was built with. If it has none, a caller's open the sessions.
    owner: Option<Metadata>,
    sessions: Arc<Sessions>,
    in_progress: AtomicUsize,
    succeeded: AtomicU64,
    /// The runtime that drives the connections. A caller's own may be idle while other callers wait.
    runtime: Handle,
    stop: CancellationToken,
}

impl Multiplexer {
    pub(crate) fn new(servers: Vec<Server>, owner: Option<Metadata>) -> Self {
        Self {
            sessions: Arc::new(Sessions::new(servers.len())),
            servers,
            owner,
            in_progress: AtomicUsize::new(0),
            succeeded: AtomicU64::new(0),
            runtime: Handle::current(),
            stop: CancellationToken::new(),
        }
    }

    pub(crate) fn succeeded(&self) -> u64 {
        self.succeeded.load(Ordering::Relaxed)
    }

    /// The server that concurrent writes go to, if they prefer the leader.
    pub(crate) fn choose_server(&self, usual_server: usize) -> usize {
        self.sessions.choose(usual_server, true).map_or(usual_server, |choice| choice.server)
    }

    /// Returns `None` if this caller must make plain calls.
    pub(crate) fn begin<'a>(&'a self, caller: &'a Metadata) -> Option<Write<'a>> {
        if !caller.may_multiplex() {
            return None;
        }
        self.in_progress.fetch_add(1, Ordering::Relaxed);
        Some(Write { multiplexer: self, caller })
    }
}

impl Drop for Multiplexer {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl fmt::Debug for Multiplexer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Multiplexer")
    }
}

/// A write in progress, in a session or not.
pub(crate) struct Write<'a> {
    multiplexer: &'a Multiplexer,
    caller: &'a Metadata,
}

impl Write<'_> {
    fn is_alone(&self) -> bool {
        self.multiplexer.in_progress.load(Ordering::Relaxed) == 1
    }

    /// Makes an attempt through a session, and returns its server and outcome. `None` asks for a plain call.
    pub(crate) async fn attempt(
        &self,
        usual_server: usize,
        prefers_leader: bool,
        path: &str,
        request: Bytes,
        budget: Duration,
    ) -> Option<Served<Result<Bytes, Failure>>> {
        if self.is_alone() || budget.is_zero() || request.len() > MAX_WRITE_BYTES {
            return None;
        }
        let Multiplexer { servers, owner, sessions, succeeded, .. } = self.multiplexer;
        let Choice { server, session } = sessions.choose(usual_server, prefers_leader)?;
        let WriteMetadata { entries: metadata, finish } = self.caller.begin_write(path, budget);
        let pending =
            session.send(v1::MultiplexedWrite { sequence: 0, method: path.to_owned(), metadata, request })?;
        let address = &servers[server].address;
        let outcome = match timeout(budget, pending.response()).await {
            Ok(response) => {
                if let Some(finish) = finish {
                    finish(response.as_ref().map_or_else(Status::code, |_| Code::Ok));
                }
                response.map_err(|status| Failure::from_status(address, &status))
            }
            Err(_) => Err(Failure::timed_out(address, budget)),
        };
        match &outcome {
            Ok(_) => _ = succeeded.fetch_add(1, Ordering::Relaxed),
            // A proxy may add credentials, which it can do only for a plain call.
            Err(Failure::Refused(error)) if error.code() == Some(Code::Unauthenticated) => return None,
            Err(Failure::Refused(_)) => {}
            // One of a gateway's users must not move all others away from the leader.
            Err(_) if self.caller.is_guest_of(owner.as_ref()) => {}
            Err(_) => sessions.note_failure(),
        }
        Some(Served { server, response: outcome })
    }

    /// Opens the missing sessions, if other writes are in progress. Call it after this one has succeeded.
    pub(crate) fn open_sessions(&self) {
        let Multiplexer { servers, owner, sessions, runtime, stop, .. } = self.multiplexer;
        while !self.is_alone()
            && let Some(server) = sessions.take_closed()
        {
            let metadata = owner.as_ref().unwrap_or(self.caller).with_middleware_of(self.caller);
            let is_borrowed = metadata.is_guest_of(owner.as_ref());
            let sessions = Arc::clone(sessions);
            let connections = servers[server].connections.clone();
            runtime.spawn(stop.clone().run_until_cancelled_owned(async move {
                let Lease { channel, slot: _slot } = connections.lease();
                sessions.run(server, metadata.attach(channel), is_borrowed).await;
            }));
        }
    }
}

impl Drop for Write<'_> {
    fn drop(&mut self) {
        self.multiplexer.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}
