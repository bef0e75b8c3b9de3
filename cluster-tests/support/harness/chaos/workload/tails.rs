//! Tails a replica's whole history, so that events are read before they are purged.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::v1;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::chaos::invariants::durable::Heard;
use crate::chaos::oracle::Oracle;
use crate::{Api, Raw};

/// Events reread after each reconnect. A replica that lost data would return different ones.
const AGAIN: u64 = 200;
/// The pause before reconnecting after a stream ends.
const PAUSE: Duration = Duration::from_millis(100);
/// The timeout for opening a stream, after which it reconnects.
const OPENING: Duration = Duration::from_secs(3);
/// Idle nodes send bookmarks, so it reconnects after this much silence.
const SILENCE: Duration = Duration::from_secs(10);

/// Reads until it is dropped.
pub(super) async fn tail(node: usize, api: Api, oracle: Arc<Oracle>) {
    let mut next: u64 = 1;
    loop {
        let from = next.saturating_sub(AGAIN).max(1);
        // Use a new connection each time. One to a dead node would block.
        next = read(node, &api.raw(), from, next, &oracle).await;
        sleep(PAUSE).await;
    }
}

/// Reads from a revision until the stream ends. Returns the next revision.
async fn read(node: usize, raw: &Raw, from: u64, mut next: u64, oracle: &Oracle) -> u64 {
    let request = v1::WatchEventsRequest { from_revision: from, filter: None, ..Default::default() };
    let mut events = raw.events().max_decoding_message_size(64 << 20);
    let mut stream = match timeout(OPENING, events.watch_events(request)).await {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) if status.code() == Code::OutOfRange && from < next => {
            // Skip purged events, but none that the oracle lacks. A revision in the future is out of range too.
            return next.min(oracle.head() + 1) + AGAIN;
        }
        Ok(Err(status)) if status.code() == Code::OutOfRange => return oracle.head() + 1,
        _ => return next,
    };
    while let Ok(Ok(Some(message))) = timeout(SILENCE, stream.message()).await {
        if oracle.hear(node, &message.events) == Heard::Early {
            return oracle.head() + 1;
        }
        next = next.max(message.events.last().map_or(0, |event| event.revision) + 1);
    }
    next
}
