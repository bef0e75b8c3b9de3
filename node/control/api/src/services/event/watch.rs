//! `WatchEvents`: streams the history without gaps.
//!
//! Each watcher is a task that reads the history at its own pace and fills a small queue, which gRPC drains.
//! A watcher whose queue stays full is disconnected with a clear status, and resumes from the last revision
//! that it has seen.
//!
//! An event is encoded once, for all watchers of the node. Viewers get their own copies of events with
//! environment values.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use prost::Message;
use sandkeeper_control_consensus::history::topics::Topic;
use sandkeeper_control_consensus::history::{AppliedEntry, History, HistoryError};
use sandkeeper_control_consensus::replica::WaitError;
use sandkeeper_control_metrics::Metrics;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::Reason;
use sandkeeper_proto::encoded::WatchEventsResponse;
use sandkeeper_statemachine::{EventKind, Revision};
use sandkeeper_transport::shares::Permit;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::services::convert::event::{Filter, event};
use crate::services::scope::Scope;
use crate::services::status::{Problem, history as history_status, shutting_down, unavailable};
use crate::services::{Api, DEFAULT_DEADLINE};

/// The maximum number of watchers per node, bounded by its memory and connections.
pub const MAX_WATCHERS: usize = 4_096;

/// The interval between bookmarks for an idle watcher.
const BOOKMARK: Duration = Duration::from_secs(1);
/// How long a watcher may leave its queued messages unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The queue length of one watcher. With [`MESSAGE_BYTES`] this bounds the memory of a slow one.
const QUEUE: usize = 4;
/// No more events are added to a message of this many bytes.
const MESSAGE_BYTES: usize = 64 * 1024;
/// The bytes of encoded entries that are read at a time.
const READ_BYTES: usize = 256 * 1024;

type Watch = BoxStream<'static, Result<WatchEventsResponse, Status>>;

/// Counts a watcher until dropped.
struct Counted {
    _permit: Permit,
    metrics: Arc<Metrics>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.metrics.watchers.dec();
    }
}

impl Api {
    /// Streams every matching event from revision `from` on (0: from now). With `marks_gaps`, a bookmark stands for all
    /// events that are left out before the next one.
    pub(in crate::services) async fn watch(
        &self,
        from: Revision,
        filter: Filter,
        scope: Scope,
        marks_gaps: bool,
    ) -> Result<Watch, Status> {
        let parts = self.parts();
        if parts.stop.is_cancelled() {
            return Err(shutting_down());
        }
        let permit = self
            .inner
            .watchers
            .take(&scope.share())
            .map_err(|full| Problem::new(Reason::TooManyWatchers, full.to_string()).status())?;
        let history = parts.raft.history().clone();
        let next = if from == 0 {
            // Use the cluster's revision, because a lagging node would deliver old events as new.
            self.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state.revision() + 1
        } else {
            from
        };
        if next > parts.raft.replica().revision() + 1 {
            self.check_not_ahead(next).await?;
        }
        // Only tests plant this bug, to prove that they notice a lost event.
        let missed = planted(Bug::WatchMissesFirst) && from > 1 && from <= parts.raft.replica().revision();
        let next = next + u64::from(missed);
        if next < history.oldest_revision() && !planted(Bug::WatchSkipsAtCompaction) {
            // Peers may have the revision. If no node does, fail immediately.
            let reached = self.unless_stopped(history.read(next, 1)).await?;
            reached.map_err(|error| history_status(&error))?;
        }
        parts.metrics.watchers.inc();
        let counted = Counted { _permit: permit, metrics: Arc::clone(&parts.metrics) };
        let (messages, receiver) = mpsc::channel(QUEUE);
        let (end, ended) = oneshot::channel();
        let cluster_id = self.cluster_id();
        let node = self.node_name();
        let reported = marks_gaps.then(|| next - 1);
        let watcher = Watcher { node, cluster_id, history, filter, scope, next, reported, messages };
        let api = self.clone();
        self.inner.tasks.spawn(async move {
            let why = api.unless_cut_off(watcher.run()).await;
            if matches!(why, Ok(End::Slow)) {
                api.parts().metrics.watchers_cut_off.inc();
            }
            if let Some(status) = why.map_or_else(Some, End::status) {
                // The caller may have disconnected.
                let _ = end.send(status);
            }
        });
        Ok(outgoing(receiver, ended, counted))
    }

    /// Rejects a watch that started in another cluster.
    pub(in crate::services) fn check_cluster(&self, wanted: &str) -> Result<(), Status> {
        let ours = self.cluster_id();
        if wanted.is_empty() || wanted == ours {
            return Ok(());
        }
        if ours.is_empty() {
            return Err(unavailable("this node has not joined a cluster yet; use another node"));
        }
        let text = format!(
            "the watch started in cluster {wanted}, but this is cluster {ours}, which is a restored or different \
             cluster; list the current state and watch from its revision"
        );
        Err(Problem::new(Reason::ClusterReplaced, text).with("cluster_id", &ours).status())
    }

    fn cluster_id(&self) -> String {
        self.parts().raft.local().cluster_id().unwrap_or_default().to_owned()
    }

    /// Rejects a watch from a revision that the cluster has not reached, which implies a restore from a backup. The
    /// watcher would wait for revisions that now belong to other events, and miss all earlier ones.
    async fn check_not_ahead(&self, from: Revision) -> Result<(), Status> {
        // This node may lag, so compare with the cluster's revision.
        let now = self.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state.revision();
        if from <= now + 1 {
            return Ok(());
        }
        let text = format!(
            "cannot watch from revision {from}: this cluster is at revision {now}, so it is a restored or different \
             cluster; list the current state and watch from its revision"
        );
        Err(Problem::new(Reason::RevisionAhead, text).with("revision", &now).status())
    }
}

/// Streams the queue, then the final status. The status has its own channel, so a full queue cannot block it.
pub(in crate::services) fn outgoing<T: Send + 'static>(
    messages: mpsc::Receiver<T>,
    ended: oneshot::Receiver<Status>,
    counted: impl Send + 'static,
) -> BoxStream<'static, Result<T, Status>> {
    let last =
        stream::once(async move { ended.await.ok() }).filter_map(|status| async move { status.map(Err) });
    let all = ReceiverStream::new(messages).map(Ok).chain(last);
    // A disconnected watcher holds its queue until the stream is dropped, so it counts until then.
    all.map(move |message| {
        let _ = &counted;
        message
    })
    .boxed()
}

/// Why a watch ended.
#[derive(Debug)]
enum End {
    /// The caller disconnected.
    Gone,
    /// The caller stopped reading for too long.
    Slow,
    /// The node is shutting down.
    Stopped,
    /// The history is missing or unreadable.
    History(HistoryError),
}

impl End {
    fn status(self) -> Option<Status> {
        match self {
            Self::Gone => None,
            Self::Slow => {
                let text = format!(
                    "the watcher was disconnected because it read nothing for {} s; resume from the last received \
                     revision plus 1",
                    SEND_TIMEOUT.as_secs()
                );
                Some(Problem::new(Reason::SlowWatcher, text).status())
            }
            Self::Stopped => Some(shutting_down()),
            Self::History(error) => Some(history_status(&error)),
        }
    }
}

/// When idle watchers get their next bookmark. They share that moment, so the node wakes once for all, and writes to each
/// connection once.
fn next_round() -> Instant {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    let first = *FIRST;
    let now = Instant::now();
    now + BOOKMARK - Duration::from_nanos(((now - first).as_nanos() % BOOKMARK.as_nanos()) as u64)
}

struct Watcher {
    node: String,
    /// Cleared once it has been sent.
    cluster_id: String,
    history: History,
    filter: Filter,
    scope: Scope,
    /// The first revision that has not been sent to the caller.
    next: Revision,
    /// The revision of the last message, if gaps are marked with bookmarks.
    reported: Option<Revision>,
    messages: mpsc::Sender<WatchEventsResponse>,
}

impl Watcher {
    async fn run(mut self) -> End {
        let mut bookmark = Instant::now() + BOOKMARK;
        let filter = std::mem::take(&mut self.filter);
        let scope = self.scope.clone();
        loop {
            let entries = match self.history.read(self.next, READ_BYTES).await {
                Ok(entries) => entries,
                Err(HistoryError::Compacted { oldest }) if planted(Bug::WatchSkipsAtCompaction) => {
                    self.next = oldest;
                    continue;
                }
                Err(error) => return End::History(error),
            };
            let Some(last) = entries.last().map(AppliedEntry::last_revision) else {
                match self.idle(filter.topic(), bookmark).await {
                    Ok(true) => {}
                    Ok(false) => {
                        if let Err(end) = self.send(Vec::new()).await {
                            return end;
                        }
                        bookmark = next_round();
                    }
                    Err(end) => return end,
                }
                continue;
            };
            for (revision, events) in messages(&entries, self.next, &filter, &scope, self.reported) {
                self.next = revision + 1;
                if let Err(end) = self.send(events).await {
                    return end;
                }
                bookmark = Instant::now() + BOOKMARK;
            }
            self.next = last + 1;
            // The filter may skip many events, so report progress to the caller.
            if bookmark <= Instant::now() {
                if let Err(end) = self.send(Vec::new()).await {
                    return end;
                }
                bookmark = next_round();
            }
        }
    }

    /// Waits for new events, and skips those about other topics. Returns `false` if the bookmark is due first.
    async fn idle(&mut self, topic: Option<Topic>, bookmark: Instant) -> Result<bool, End> {
        let newer = async {
            if let Some(topic) = topic {
                self.next = self.history.topics.skip_others(&topic, self.next - 1, bookmark).await + 1;
            }
            self.history.wait_newer(self.next - 1, bookmark).await
        };
        let waited = tokio::select! {
            () = self.messages.closed() => return Err(End::Gone),
            waited = newer => waited,
        };
        match waited {
            Ok(()) => Ok(true),
            Err(WaitError::Timeout { .. }) => Ok(false),
            Err(WaitError::Stopped) => Err(End::Stopped),
        }
    }

    async fn send(&mut self, events: Vec<Bytes>) -> Result<(), End> {
        let cluster_id = std::mem::take(&mut self.cluster_id);
        let node = self.node.clone();
        let revision = self.next - 1;
        self.reported = self.reported.map(|_| revision);
        let message = WatchEventsResponse { node, revision, events, cluster_id };
        self.messages.send_timeout(message, SEND_TIMEOUT).await.map_err(|error| match error {
            SendTimeoutError::Timeout(_) => End::Slow,
            SendTimeoutError::Closed(_) => End::Gone,
        })
    }
}

/// The matching events of these entries from revision `from` on, in messages of bounded size, each with the
/// revision of its last event. Messages are built lazily, so that a slow watcher holds only one in memory.
/// With [`Watcher::reported`], each event directly follows the previous event or bookmark.
fn messages<'a>(
    entries: &'a [AppliedEntry],
    from: Revision,
    filter: &'a Filter,
    scope: &'a Scope,
    mut reported: Option<Revision>,
) -> impl Iterator<Item = (Revision, Vec<Bytes>)> + Send + 'a {
    let numbered = entries.iter().flat_map(|applied| {
        let numbered = (applied.first_revision..).zip(&applied.entry.events).enumerate();
        numbered.map(move |(at, (revision, event))| (revision, event, applied, at))
    });
    let wanted = numbered.filter(move |(revision, event, ..)| *revision >= from && filter.matches(event));
    let mut wanted = wanted.peekable();
    std::iter::from_fn(move || {
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        while bytes < MESSAGE_BYTES
            && let Some((revision, core, applied, at)) =
                wanted.next_if(|(revision, ..)| reported.is_none_or(|before| *revision == before + 1))
        {
            let has_values = matches!(
                core.kind,
                EventKind::SandboxCreated(_) | EventKind::SandboxUpdated(_) | EventKind::SandboxClaimed(_)
            );
            let encoded = if has_values && scope.hides_values() {
                let mut wire = event(revision, applied.entry.time_of(at), core);
                scope.redact(&mut wire.sandbox);
                wire.encode_to_vec().into()
            } else {
                // An entry is encoded only if some watcher wants one of its events.
                applied.encoded(encode)[at].clone()
            };
            bytes += encoded.len();
            events.push(encoded);
            last = Some(revision);
            reported = reported.map(|_| revision);
        }
        // If a gap comes first, the message is its bookmark.
        let last = last.or_else(|| Some(wanted.peek()?.0 - 1))?;
        reported = reported.map(|_| last);
        Some((last, events))
    })
}

/// Encodes the events of an entry for watchers.
fn encode(applied: &AppliedEntry) -> Vec<Bytes> {
    let entry = &applied.entry;
    let mut buffer = BytesMut::with_capacity(2 * applied.encoded_bytes());
    let encode_one = |(at, core)| {
        let wire = event(applied.first_revision + at as Revision, entry.time_of(at), core);
        wire.encode(&mut buffer).expect("encoding into a growable buffer cannot fail");
        buffer.split().freeze()
    };
    entry.events.iter().enumerate().map(encode_one).collect()
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1;
    use test_lives::world::World;
    use tonic::Code;

    use super::*;
    use crate::services::testing::WorldExt as _;

    fn decoded(events: &[Bytes]) -> Vec<v1::Event> {
        events.iter().map(|event| v1::Event::decode(event.clone()).unwrap()).collect()
    }

    fn entries() -> (Vec<AppliedEntry>, Revision) {
        let mut world = World::with_agent();
        for index in 0..4 {
            world.create_large(&format!("sb-{index}"), 60 * 1024);
        }
        world.create_strong("web");
        (world.applied(), world.state.revision())
    }

    #[test]
    fn messages_have_no_gap_and_are_bounded() {
        let (entries, last) = entries();
        for from in 1..=last + 1 {
            let all: Vec<_> = messages(&entries, from, &Filter::default(), &Scope::default(), None).collect();
            let revisions: Vec<Revision> =
                all.iter().flat_map(|(_, events)| decoded(events)).map(|event| event.revision).collect();
            assert_eq!(revisions, (from..=last).collect::<Vec<_>>());
            for (revision, events) in &all {
                assert_eq!(*revision, decoded(events).last().unwrap().revision);
                let before_last: usize = events[..events.len() - 1].iter().map(Bytes::len).sum();
                assert!(before_last < MESSAGE_BYTES);
            }
        }
    }

    #[test]
    fn only_matching_events_are_sent() {
        let (entries, _) = entries();
        let filter = Filter { name: Some("web".parse().unwrap()), ..Filter::default() };
        let all: Vec<v1::Event> = messages(&entries, 1, &filter, &Scope::default(), None)
            .flat_map(|(_, events)| decoded(&events))
            .collect();
        let types: Vec<v1::EventType> = all.iter().map(v1::Event::r#type).collect();
        assert_eq!(types, [v1::EventType::SandboxCreated, v1::EventType::SandboxAllocated]);
        assert!(all.windows(2).all(|pair| pair[1].previous_revision == pair[0].revision));
    }

    fn watcher(history: History, next: Revision) -> (Watcher, mpsc::Receiver<WatchEventsResponse>) {
        let (messages, receiver) = mpsc::channel(QUEUE);
        let node = "n1".into();
        let cluster_id = String::new();
        let filter = Filter::default();
        (
            Watcher {
                node,
                cluster_id,
                history,
                filter,
                scope: Scope::default(),
                next,
                reported: None,
                messages,
            },
            receiver,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_gets_past_events_new_events_and_bookmarks() {
        let mut world = World::with_agent();
        world.create_strong("web");
        let (history, publisher, recorder) = world.history(1);
        let last = world.state.revision();
        let (watcher, mut messages) = watcher(history, 1);
        let task = tokio::spawn(watcher.run());
        let mut seen = Vec::new();
        while seen.len() < last as usize {
            let events = decoded(&messages.recv().await.unwrap().events);
            seen.extend(events.into_iter().map(|event| event.revision));
        }
        assert_eq!(seen, (1..=last).collect::<Vec<_>>());
        let bookmark = messages.recv().await.unwrap();
        assert_eq!((bookmark.revision, bookmark.events.len(), bookmark.node.as_str()), (last, 0, "n1"));
        world.create_strong("next");
        let applied = world.applied().last().unwrap().clone();
        recorder.applied(applied, sandkeeper_control_consensus::history::digests_of(&world.state));
        world.publish(&publisher);
        let news = loop {
            let message = messages.recv().await.unwrap();
            if !message.events.is_empty() {
                break message;
            }
        };
        assert_eq!(decoded(&news.events)[0].revision, last + 1);
        assert_eq!(news.revision, world.state.revision());
        drop(messages);
        assert!(matches!(task.await.unwrap(), End::Gone));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_sleeps_through_other_topics_but_not_through_its_own_or_a_gap() {
        let mut world = World::with_agent();
        for name in ["first", "other", "web", "last"] {
            world.create_strong(name);
        }
        let all = world.applied();
        let entries = all.last_chunk::<4>().unwrap();
        let topic = Topic::Name("web".parse().unwrap());
        let seen = entries[0].last_revision();
        for (announced, is_woken) in [(&[1][..], false), (&[1, 2, 3], true), (&[1, 3], true)] {
            let topics = sandkeeper_control_consensus::history::topics::Topics::default();
            let deadline = Instant::now() + BOOKMARK;
            topics.announce(&entries[0]);
            let announce = async {
                for index in announced {
                    topics.announce(&entries[*index]);
                }
            };
            let (skipped, ()) =
                futures::future::join(topics.skip_others(&topic, seen, deadline), announce).await;
            assert_eq!((skipped, Instant::now() < deadline), (entries[1].last_revision(), is_woken));
            assert_eq!(
                topics.skip_others(&topic, seen, deadline).await,
                seen,
                "a late watcher skips nothing"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_revision_in_the_future_is_waited_for() {
        let world = World::with_agent();
        let (history, _publisher, _recorder) = world.history(1);
        let (watcher, mut messages) = watcher(history, 1_000);
        let task = tokio::spawn(watcher.run());
        let bookmark = messages.recv().await.unwrap();
        assert_eq!(
            (bookmark.revision, bookmark.events.len()),
            (999, 0),
            "resuming from it skips nothing wanted"
        );
        drop(messages);
        assert!(matches!(task.await.unwrap(), End::Gone));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_that_stops_reading_is_disconnected() {
        let mut world = World::with_agent();
        for index in 0..2 * QUEUE {
            world.create_large(&format!("sb-{index}"), 60 * 1024);
        }
        let (history, _publisher, _recorder) = world.history(1);
        let (watcher, _messages) = watcher(history, 1);
        assert!(matches!(watcher.run().await, End::Slow));
    }

    #[tokio::test]
    async fn a_too_old_revision_ends_the_watch_and_names_the_oldest() {
        let world = World::with_agent();
        let (history, _publisher, _recorder) = world.history(2);
        let (watcher, _messages) = watcher(history, 1);
        let status = watcher.run().await.status().unwrap();
        assert_eq!(status.code(), Code::OutOfRange);
    }

    #[tokio::test]
    async fn a_disconnected_watcher_gets_queued_events_before_the_error() {
        let metrics = Arc::new(Metrics::new());
        metrics.watchers.inc();
        let permit =
            sandkeeper_transport::shares::Pool::new(1, "", "").take(&Scope::default().share()).unwrap();
        let (messages, receiver) = mpsc::channel(QUEUE);
        let (end, ended) = oneshot::channel();
        let counted = Counted { _permit: permit, metrics: Arc::clone(&metrics) };
        let mut watch = outgoing(receiver, ended, counted);
        for revision in 0..QUEUE as u64 {
            let message = WatchEventsResponse { revision, ..Default::default() };
            messages.try_send(message).unwrap();
        }
        end.send(End::Slow.status().unwrap()).unwrap();
        drop(messages);
        for revision in 0..QUEUE as u64 {
            assert_eq!(watch.next().await.unwrap().unwrap().revision, revision);
        }
        let status = watch.next().await.unwrap().unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("resume"), "{status}");
        assert!(watch.next().await.is_none());
        assert_eq!(metrics.watchers.get(), 1, "it counts as long as its stream lives");
        drop(watch);
        assert_eq!(metrics.watchers.get(), 0);
    }
}
