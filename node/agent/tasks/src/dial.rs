//! Dials a tunnel. Its first messages leave with the call, a round trip before the node's response arrives.

use std::future::ready;

use futures::{FutureExt, StreamExt, stream};
use sandkeeper_proto::bulk::Bulk;
use sandkeeper_proto::v1::{self, TaskClose};
use sandkeeper_transport::bulk::Bypass;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use super::connections::{DialError, Reply};
use super::{Down, Tunnel, Up};
use crate::connections::{Attempt, Calling, Reached, TunnelClient, TunnelConnection, TunnelConnections};

/// The most messages queued for the caller before backpressure applies.
pub(super) const MAX_QUEUED_MESSAGES: usize = 4;
/// The most messages that are sent before the response, and kept for another attempt.
const MAX_EARLY_MESSAGES: usize = 8;

type Queue = mpsc::Receiver<v1::TunnelUp>;

/// The other side of a [`Tunnel`] that is not connected yet.
pub(super) struct Dial {
    call: Call,
    down: oneshot::Sender<Down>,
}

struct Call {
    queue: Queue,
    sent: Vec<v1::TunnelUp>,
    /// Gives the queue to the request stream of the newest attempt.
    hand_over: Option<oneshot::Sender<Queue>>,
}

/// A tunnel that ends if its dial fails or is dropped.
pub(super) fn prepare(tunnel_id: String) -> (Tunnel, Dial) {
    let (up, queue) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let (down, connected) = oneshot::channel::<Down>();
    let sent = vec![v1::TunnelUp { tunnel_id, ..v1::TunnelUp::default() }];
    let tunnel =
        Tunnel { up: Up(up), down: connected.map(stream::iter).flatten_stream().flatten().fuse().boxed() };
    (tunnel, Dial { call: Call { queue, sent, hand_over: None }, down })
}

impl Dial {
    /// Returns the connection once the node has joined the tunnel to its caller.
    pub(super) async fn run(
        mut self,
        connections: &TunnelConnections,
    ) -> Result<TunnelConnection, DialError> {
        let Reached { connection, reply } = connections.reach(&mut self.call).await?;
        match reply {
            Reply::Joined(messages) => {
                // Both fail only if the tunnel has ended.
                let _ = self.call.hand_over.map(|request| request.send(self.call.queue));
                let _ = self.down.send((*messages).scan((), |(), message| ready(message.ok())).boxed());
                Ok(connection)
            }
            Reply::Unknown { was_repeated } => {
                connections.keep(connection);
                // Nobody has learned the id of the task, so it need not wait for a resume.
                let close = (!was_repeated)
                    .then(|| v1::TunnelDown { input: None, frame: Some(TaskClose::Now.into()) });
                let _ = self.down.send(stream::iter(close).boxed());
                Err("its caller has gone".into())
            }
        }
    }
}

impl Attempt for Call {
    fn call<'a>(&'a mut self, client: &'a mut TunnelClient) -> Calling<'a> {
        let (early, queued) = mpsc::channel(MAX_EARLY_MESSAGES);
        let (hand_over, later) = oneshot::channel::<Queue>();
        self.hand_over = Some(hand_over);
        let later = later.map(stream::iter).flatten_stream().map(ReceiverStream::new).flatten();
        let messages: stream::BoxStream<'static, _> =
            stream::iter(self.sent.clone()).chain(ReceiverStream::new(queued)).chain(later).boxed();
        let bypass = Bypass::default();
        let mut request = Request::new(bypass.divert(messages, Bulk::take_tail));
        request.extensions_mut().insert(bypass);
        let mut response: Calling<'a> = Box::pin(client.tunnel(request));
        Box::pin(async move {
            loop {
                tokio::select! {
                    biased;
                    response = &mut response => return response,
                    Some(message) = self.queue.recv(), if self.sent.len() <= MAX_EARLY_MESSAGES => {
                        // It has space. If the call has failed, the next attempt sends the message.
                        let _ = early.try_send(message.clone());
                        self.sent.push(message);
                    }
                }
            }
        })
    }
}
