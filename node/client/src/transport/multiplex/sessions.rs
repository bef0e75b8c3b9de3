//! Opens and closes the session with each server, and chooses one for a write.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::session::Session;
use crate::transport::metadata::Transport;
use crate::transport::stubs;
use crate::v1;

/// How long a server may take to send its first response. A proxy that buffers streams never passes it on.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server is left alone after its session or one of its writes has failed.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// How long a server is left alone after it has refused a session.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(30);
/// Sessions are closed after at least this long without concurrent writes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Sessions(Mutex<State>);

/// The session for a write, and the index of its server.
pub(super) struct Choice {
    pub(super) server: usize,
    pub(super) session: Arc<Session>,
}

struct State {
    /// By the index of the server.
    slots: Vec<Slot>,
    last_used: Instant,
    prefers_leader_from: Instant,
}

#[derive(Clone)]
enum Slot {
    Closed { until: Instant },
    Opening,
    Open(Arc<Session>, v1::KnownLeader),
}

impl State {
    fn open(&self) -> impl Iterator<Item = (usize, &Arc<Session>, v1::KnownLeader)> {
        self.slots.iter().enumerate().filter_map(|(server, slot)| match slot {
            Slot::Open(session, leader) => Some((server, session, *leader)),
            Slot::Closed { .. } | Slot::Opening => None,
        })
    }
}

impl Sessions {
    pub(super) fn new(servers: usize) -> Self {
        let now = Instant::now();
        let slots = vec![Slot::Closed { until: now }; servers];
        Self(Mutex::new(State { slots, last_used: now, prefers_leader_from: now }))
    }

    /// The session of the leader if possible, or else that of the `usual` server.
    pub(super) fn choose(&self, usual: usize, prefers_leader: bool) -> Option<Choice> {
        let now = Instant::now();
        let mut state = self.0.lock();
        state.last_used = now;
        // Only a second session can report that a frozen leader was replaced.
        let prefers_leader = prefers_leader && now >= state.prefers_leader_from && state.open().count() > 1;
        let leader = state.open().find(|(.., leader)| prefers_leader && leader.is_this_node);
        let (server, session, _) = leader.or_else(|| state.open().find(|(server, ..)| *server == usual))?;
        Some(Choice { server, session: Arc::clone(session) })
    }

    /// Lets writes follow the ordinary failover for a moment. Each node has its own limits, and may have its own fault.
    pub(super) fn note_failure(&self) {
        self.0.lock().prefers_leader_from = Instant::now() + PAUSE_AFTER_FAILURE;
    }

    /// Returns a server that should have a session and has none. The caller must [`Self::run`] one.
    pub(super) fn take_closed(&self) -> Option<usize> {
        let mut state = self.0.lock();
        let is_due = |slot: &Slot| matches!(slot, Slot::Closed { until } if *until <= Instant::now());
        let server = state.slots.iter().position(is_due)?;
        state.slots[server] = Slot::Opening;
        Some(server)
    }

    /// Runs a session until it fails or is not needed any more. If its credentials are borrowed from one caller, a refusal
    /// says nothing about the next caller's.
    pub(super) async fn run(&self, server: usize, transport: Transport, is_borrowed: bool) {
        let mut running =
            Running { sessions: self, server, session: Arc::default(), pause: PAUSE_AFTER_FAILURE };
        running.pause = tokio::select! {
            Err(status) = self.exchange(server, &running.session, transport) => {
                tracing::debug!(server, %status, "write session ended");
                match status.code() {
                    Code::Unimplemented | Code::DeadlineExceeded => PAUSE_AFTER_REFUSAL,
                    Code::ResourceExhausted | Code::PermissionDenied | Code::Unauthenticated
                        if !is_borrowed => PAUSE_AFTER_REFUSAL,
                    _ => PAUSE_AFTER_FAILURE,
                }
            }
            () = running.session.closed() => PAUSE_AFTER_FAILURE,
            () = self.until_idle() => Duration::ZERO,
        };
    }

    async fn exchange(
        &self,
        server: usize,
        session: &Arc<Session>,
        transport: Transport,
    ) -> Result<(), Status> {
        let opened = timeout(OPEN_TIMEOUT, async {
            let requests = Arc::clone(session).requests();
            let mut responses = stubs::multiplex(transport).multiplex_writes(requests).await?.into_inner();
            Ok::<_, Status>((responses.message().await?, responses))
        });
        let (mut next, mut responses) =
            opened.await.map_err(|_| Status::deadline_exceeded("the session did not open in time"))??;
        while let Some(response) = next {
            session.deliver(response.results);
            if let Some(leader) = response.leader {
                self.note_leader(server, session, leader);
            }
            next = responses.message().await?;
        }
        Err(Status::unavailable("the server ended the session"))
    }

    /// Also closes the session of a leader that was replaced and has not said so: it may be frozen or partitioned.
    fn note_leader(&self, server: usize, session: &Arc<Session>, leader: v1::KnownLeader) {
        let mut state = self.0.lock();
        state.slots[server] = Slot::Open(Arc::clone(session), leader);
        let newest = state.open().map(|(.., leader)| leader.term).max().unwrap_or(0);
        for (_, session, _) in state.open().filter(|(.., leader)| leader.is_this_node && leader.term < newest)
        {
            session.close();
        }
    }

    async fn until_idle(&self) {
        loop {
            sleep(IDLE_TIMEOUT).await;
            let state = self.0.lock();
            if state.last_used.elapsed() >= IDLE_TIMEOUT
                && state.open().all(|(_, session, _)| session.is_empty())
            {
                return;
            }
        }
    }
}

/// Closes a session when its task ends or is dropped.
struct Running<'a> {
    sessions: &'a Sessions,
    server: usize,
    session: Arc<Session>,
    pause: Duration,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.sessions.0.lock().slots[self.server] = Slot::Closed { until: Instant::now() + self.pause };
        self.session.close();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_silent_leader_is_left_when_a_follower_reports_a_later_term() {
        let sessions = Sessions::new(2);
        let leader = Arc::<Session>::default();
        let follower = Arc::default();
        let chosen = || sessions.choose(1, true).map(|choice| choice.server);
        sessions.note_leader(0, &leader, v1::KnownLeader { term: 3, is_this_node: true });
        assert_eq!(chosen(), None);
        sessions.note_leader(1, &follower, v1::KnownLeader { term: 3, is_this_node: false });
        assert_eq!(chosen(), Some(0));

        let pending = leader.send(v1::MultiplexedWrite::default()).unwrap();
        sessions.note_leader(1, &follower, v1::KnownLeader { term: 4, is_this_node: false });
        assert_eq!(pending.response().now_or_never().unwrap().unwrap_err().code(), Code::Unavailable);
    }
}
