//! Appends to one peer: pipelined over one stream, or one at a time.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::RPCTypes;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use sandkeeper_control_log::raft_types::TypeConfig;
use sandkeeper_proto::internal::RaftMessage;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{AppendResponses, PeerLink, Purpose};
use crate::raft::codec;
use crate::raft::messages::WireAppendResult;

/// How long opening a stream may take, connecting included.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer counts as stalled if a response takes this long. This is far above the heartbeat interval, because retrying
/// would only add load to a follower with slow fsyncs.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Messages between Raft and the connection. Raft bounds what is in flight by itself.
const QUEUED_MESSAGES: usize = 4;

type Requests = mpsc::Sender<RaftMessage>;
type AppendResponse = AppendResult<TypeConfig>;

/// Opens a stream. `first` is sent without waiting for the peer to accept the stream, which saves a round trip.
async fn open(
    link: &PeerLink,
    first: Option<RaftMessage>,
) -> Result<(Requests, Streaming<RaftMessage>), RPCError<TypeConfig>> {
    let (requests, queue) = mpsc::channel(QUEUED_MESSAGES);
    let mut client = link.client()?;
    let messages = stream::iter(first).chain(ReceiverStream::new(queue));
    let opened = timeout(OPEN_TIMEOUT, client.append(messages)).await;
    let responses = opened
        .map_err(|_| link.timed_out(RPCTypes::AppendEntries, OPEN_TIMEOUT))?
        .map_err(|status| link.failed(&status))?;
    Ok((requests, responses.into_inner()))
}

async fn next_response(
    link: &PeerLink,
    responses: &mut Streaming<RaftMessage>,
) -> Option<Result<AppendResponse, RPCError<TypeConfig>>> {
    match responses.message().await {
        Ok(Some(message)) => {
            let response = codec::decode::<WireAppendResult>(&message.payload);
            let response = response
                .map(|response| response.map_err(AppendError::from))
                .map_err(|error| link.unreadable(&error));
            Some(response.inspect(|response| report_lost_entries(link, response)))
        }
        Ok(None) => None,
        Err(status) => Some(Err(link.failed(&status))),
    }
}

/// Logs an error if the peer lacks an entry that it has acknowledged.
fn report_lost_entries(link: &PeerLink, response: &AppendResponse) {
    match response {
        Ok(Some(matched)) => link.acknowledged.store(matched.index + 1, Ordering::Relaxed),
        // A heartbeat only names an acknowledged entry, which may have been acknowledged over the other link.
        Err(AppendError::Conflict { log_id: lacked, .. })
            if link.purpose == Purpose::Heartbeats
                || lacked.index < link.acknowledged.load(Ordering::Relaxed) =>
        {
            link.acknowledged.store(0, Ordering::Relaxed);
            tracing::error!(
                node_id = link.target,
                address = link.address(),
                "a node has lost log entries that it had acknowledged, probably by starting from an older copy of its data \
                 directory; sending them again"
            );
        }
        _ => {}
    }
}

/// A stream over which appends go one at a time.
pub(super) struct Exchange {
    requests: Requests,
    responses: Streaming<RaftMessage>,
}

/// The response to one append, and the stream for the next.
pub(super) struct Exchanged {
    pub(super) exchange: Exchange,
    pub(super) response: AppendResponse,
}

impl Exchange {
    /// Sends one append on `kept`, or else opens a stream with it, and waits for the response. Either takes one round trip,
    /// which is all that fits into a heartbeat's timeout on a long link. The peer closes the stream after an error or a
    /// rejection.
    pub(super) async fn ask(
        kept: Option<Self>,
        link: &PeerLink,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<Exchanged, RPCError<TypeConfig>> {
        let ended = || Unreachable::from_string(format!("peer {} closed the stream", link.address()));
        let message = RaftMessage { payload: codec::encode_append(request) };
        let mut exchange = if let Some(exchange) = kept {
            exchange.requests.send(message).await.map_err(|_| ended())?;
            exchange
        } else {
            let (requests, responses) = open(link, Some(message)).await?;
            Self { requests, responses }
        };
        let response = next_response(link, &mut exchange.responses).await.ok_or_else(ended)??;
        Ok(Exchanged { exchange, response })
    }
}

/// Sends what `input` yields without waiting for responses, and yields the responses in order.
pub(super) async fn pipeline<S>(
    link: &mut PeerLink,
    mut input: S,
) -> Result<AppendResponses<'_>, RPCError<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let Some(first) = input.next().await else { return Ok(Box::pin(stream::empty())) };
    let mut waiting = messages(first);
    // A new leader opens one stream for each step of its search for the end of a follower's log.
    let (requests, responses) = open(link, waiting.pop_front()).await?;
    let pipeline = Pipeline {
        link: &*link,
        input: Some(input),
        requests: Some(requests),
        waiting,
        responses,
        outstanding: 1,
        stalled_at: Instant::now() + STALL_TIMEOUT,
    };
    Ok(Box::pin(stream::unfold(Some(pipeline), |state| async move {
        let mut pipeline = state?;
        match pipeline.next().await? {
            Ok(Ok(matched)) => Some((Ok(Ok(matched)), Some(pipeline))),
            last => Some((last, None)),
        }
    })))
}

/// Polling the responses drives both directions, so `input` is dropped together with them.
struct Pipeline<'s, S> {
    link: &'s PeerLink,
    /// None once it has ended.
    input: Option<S>,
    /// None once everything is sent.
    requests: Option<Requests>,
    /// Encoded, not yet handed to the connection.
    waiting: VecDeque<RaftMessage>,
    responses: Streaming<RaftMessage>,
    /// The number of sent messages without a response.
    outstanding: usize,
    /// The deadline for the next outstanding response.
    stalled_at: Instant,
}

impl<S> Pipeline<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin,
{
    fn asks_for_more(&self) -> bool {
        self.input.is_some() && self.waiting.is_empty()
    }

    async fn next(&mut self) -> Option<Result<AppendResponse, RPCError<TypeConfig>>> {
        loop {
            if self.input.is_none() && self.waiting.is_empty() {
                self.requests = None;
                // openraft polls a stopped stream to its end, which must not depend on a silent peer.
                if self.outstanding == 0 {
                    return None;
                }
            }
            tokio::select! {
                biased;
                response = next_response(self.link, &mut self.responses) => {
                    self.stalled_at = Instant::now() + STALL_TIMEOUT;
                    self.outstanding = self.outstanding.saturating_sub(1);
                    return response;
                }
                () = sleep_until(self.stalled_at), if self.outstanding > 0 => {
                    return Some(Err(self.link.timed_out(RPCTypes::AppendEntries, STALL_TIMEOUT)));
                }
                // This fails if the peer closed its half. The response stream then reports why.
                Some(Ok(permit)) = reserve(self.requests.as_ref()), if !self.waiting.is_empty() => {
                    if let Some(message) = self.waiting.pop_front() {
                        if self.outstanding == 0 {
                            self.stalled_at = Instant::now() + STALL_TIMEOUT;
                        }
                        self.outstanding += 1;
                        permit.send(message);
                    }
                }
                request = next_request(self.input.as_mut()), if self.asks_for_more() => {
                    match request {
                        Some(request) => self.waiting = messages(request),
                        None => self.input = None,
                    }
                }
            }
        }
    }
}

/// The messages that carry an append.
fn messages(append: AppendEntriesRequest<TypeConfig>) -> VecDeque<RaftMessage> {
    codec::split_append(append)
        .iter()
        .map(|part| RaftMessage { payload: codec::encode_append(part) })
        .collect()
}

async fn reserve(
    requests: Option<&Requests>,
) -> Option<Result<mpsc::Permit<'_, RaftMessage>, mpsc::error::SendError<()>>> {
    Some(requests?.reserve().await)
}

async fn next_request<S: Stream + Unpin>(input: Option<&mut S>) -> Option<S::Item> {
    input?.next().await
}
