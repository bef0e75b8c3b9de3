//! The unfinished writes of one session, and the messages that carry them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use sandkeeper_proto::multiplex::{FULL_MESSAGE_BYTES, MAX_METADATA_ENTRIES, MAX_WRITE_BYTES, MAX_WRITES};
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::v1;

#[derive(Default)]
pub(super) struct Session {
    writes: Mutex<Writes>,
    has_news: Notify,
    closed: CancellationToken,
}

#[derive(Default)]
struct Writes {
    last_sequence: u64,
    callers: HashMap<u64, oneshot::Sender<v1::MultiplexedResult>>,
    unsent: BTreeMap<u64, v1::MultiplexedWrite>,
    /// Writes that were sent, and whose callers have given up.
    cancelled: Vec<u64>,
}

impl Session {
    /// Numbers and queues a write. Returns `None` if the write is too large, or the session is full or closed.
    pub(super) fn send(&self, mut write: v1::MultiplexedWrite) -> Option<Pending<'_>> {
        let mut writes = self.writes.lock();
        let sequence = writes.last_sequence + 1;
        write.sequence = sequence;
        let fits = write.encoded_len() <= MAX_WRITE_BYTES && write.metadata.len() <= MAX_METADATA_ENTRIES;
        if !fits || writes.callers.len() >= MAX_WRITES || self.closed.is_cancelled() {
            return None;
        }
        let (caller, result) = oneshot::channel();
        writes.last_sequence = sequence;
        writes.callers.insert(sequence, caller);
        writes.unsent.insert(sequence, write);
        drop(writes);
        self.has_news.notify_one();
        Some(Pending { session: self, sequence, result })
    }

    pub(super) fn deliver(&self, results: Vec<v1::MultiplexedResult>) {
        for result in results {
            let caller = self.writes.lock().callers.remove(&result.sequence);
            if let Some(caller) = caller {
                let _ = caller.send(result);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.lock().callers.is_empty()
    }

    /// Fails the unfinished writes, whose callers then retry.
    pub(super) fn close(&self) {
        self.closed.cancel();
        *self.writes.lock() = Writes::default();
    }

    pub(super) async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// The first request is empty. Each later one has the writes that were queued in the meantime.
    pub(super) fn requests(
        self: Arc<Self>,
    ) -> impl Stream<Item = v1::MultiplexWritesRequest> + Send + 'static {
        let later = stream::unfold(self, |session| async move {
            let request = session.closed.run_until_cancelled(session.next_request()).await?;
            Some((request, session))
        });
        stream::iter([v1::MultiplexWritesRequest::default()]).chain(later)
    }

    async fn next_request(&self) -> v1::MultiplexWritesRequest {
        loop {
            let request = self.writes.lock().take_request();
            if !request.writes.is_empty() || !request.cancelled.is_empty() {
                return request;
            }
            self.has_news.notified().await;
            // One response wakes many callers. Let them run, so that their next writes share a message.
            yield_now().await;
        }
    }
}

impl Writes {
    fn take_request(&mut self) -> v1::MultiplexWritesRequest {
        let mut writes = Vec::new();
        let mut bytes = 0;
        while bytes < FULL_MESSAGE_BYTES
            && let Some((_, write)) = self.unsent.pop_first()
        {
            bytes += write.encoded_len();
            writes.push(write);
        }
        v1::MultiplexWritesRequest { cancelled: std::mem::take(&mut self.cancelled), writes }
    }
}

/// A write that waits for its result. Dropping it cancels the write.
pub(super) struct Pending<'a> {
    session: &'a Session,
    sequence: u64,
    result: oneshot::Receiver<v1::MultiplexedResult>,
}

impl Pending<'_> {
    pub(super) async fn response(mut self) -> Result<Bytes, Status> {
        let ended = |_| Status::unavailable("the session ended before the write had a response");
        let result = (&mut self.result).await.map_err(ended)?;
        match Code::from_i32(result.code) {
            Code::Ok => Ok(result.response),
            code => Err(Status::with_details(code, result.message, result.details)),
        }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let mut writes = self.session.writes.lock();
        let was_waiting = writes.callers.remove(&self.sequence).is_some();
        if !was_waiting {
            return;
        }
        // The server must hear of the cancellation only if it has got the write.
        let was_sent = writes.unsent.remove(&self.sequence).is_none();
        if was_sent {
            writes.cancelled.push(self.sequence);
            self.session.has_news.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(bytes: usize) -> v1::MultiplexedWrite {
        v1::MultiplexedWrite { request: vec![0; bytes].into(), ..Default::default() }
    }

    #[test]
    fn a_session_takes_only_what_a_node_accepts() {
        let session = Session::default();
        assert!(session.send(write(MAX_WRITE_BYTES)).is_none());
        let pending: Vec<_> = std::iter::from_fn(|| session.send(write(1_000))).collect();
        assert_eq!(pending.len(), MAX_WRITES);
        let request = session.writes.lock().take_request();
        assert!(request.encoded_len() <= sandkeeper_proto::multiplex::MAX_REQUEST_BYTES);

        // Only the writes that were sent need a cancellation.
        drop(pending);
        let cancelled = request.writes.iter().map(|write| write.sequence).collect();
        assert_eq!(
            session.writes.lock().take_request(),
            v1::MultiplexWritesRequest { cancelled, writes: Vec::new() }
        );
        assert!(session.send(write(1)).is_some());
        session.close();
        assert!(session.send(write(1)).is_none());
    }
}
