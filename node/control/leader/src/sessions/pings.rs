//! Pings: a request and its response within an agent's session.

use std::collections::HashMap;

use parking_lot::Mutex;
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_proto::v1::{self};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// The most pings of one session that await a response.
const MAX_PENDING: usize = 4_096;

/// The pings of one session that await a response.
#[derive(Debug, Default)]
pub struct Pings(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    last_id: u64,
    waiters: HashMap<u64, oneshot::Sender<v1::EgressPong>>,
}

impl Pings {
    /// Sends a ping through `outbox`. Returns `None` if there is no response by the deadline.
    pub(super) async fn send(
        &self,
        outbox: &mpsc::Sender<Result<v1::ServerMessage, tonic::Status>>,
        ping: v1::Ping,
        deadline: Instant,
    ) -> Option<v1::EgressPong> {
        let (id, pong) = self.register()?;
        let body = Some(Body::Ping(v1::Ping { id, ..ping }));
        let exchange = async {
            outbox.send(Ok(v1::ServerMessage { body, ..v1::ServerMessage::default() })).await.ok()?;
            pong.await.ok()
        };
        timeout_at(deadline, exchange).await.ok().flatten()
    }

    fn register(&self) -> Option<(u64, oneshot::Receiver<v1::EgressPong>)> {
        let mut pending = self.0.lock();
        if pending.waiters.len() >= MAX_PENDING {
            pending.waiters.retain(|_, waiter| !waiter.is_closed());
        }
        if pending.waiters.len() >= MAX_PENDING {
            return None;
        }
        pending.last_id += 1;
        let id = pending.last_id;
        let (waiter, pong) = oneshot::channel();
        pending.waiters.insert(id, waiter);
        Some((id, pong))
    }

    /// Passes a response to the task that waits for it, if there still is one.
    pub fn receive(&self, response: v1::EgressPong) {
        if let Some(waiter) = response.pong.and_then(|pong| self.0.lock().waiters.remove(&pong.id)) {
            let _ = waiter.send(response);
        }
    }
}
