//! `ListEvents`: the newest matching events, oldest first. Peers supply the part of the history that this
//! node lacks.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use sandkeeper_control_consensus::history::index::{Key, SubjectIndex};
use sandkeeper_control_consensus::history::search::{Ended, Search, Sink};
use sandkeeper_control_consensus::history::{History, HistoryError};
use sandkeeper_control_consensus::raft::RaftNode;
use sandkeeper_control_consensus::raft::history::OtherNodes;
use sandkeeper_control_consensus::raft::peer_service::EventFinder;
use sandkeeper_control_consensus::raft::peers::reason;
use sandkeeper_proto::internal::{FindEventsRequest, FindEventsResponse};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Event, Label, Rejection, Revision, SandboxId, SandboxName, Timestamp};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::services::convert::event::{Filter, event};
use crate::services::convert::invalid;
use crate::services::status::{history as history_status, rejected};

/// The default number of events in a list.
pub const DEFAULT_LIMIT: u32 = 1_000;
/// The maximum number of events in a list.
pub const MAX_LIMIT: u32 = 5_000;
/// The maximum concurrent scans per node. Each decodes a few hundred thousand events per second on one CPU.
const MAX_SCANS: usize = 2;
/// A list ends with the event that exceeds this size. gRPC clients accept 4 MiB by default.
const MAX_BYTES: usize = 3 * 1024 * 1024;
/// How long peers may take for the part of a list that this node does not have.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Validates the requested number of events.
///
/// # Errors
/// If it is more than [`MAX_LIMIT`].
pub(in crate::services) fn list_limit(limit: u32) -> Result<usize, Rejection> {
    match limit {
        0 => Ok(DEFAULT_LIMIT as usize),
        limit if limit <= MAX_LIMIT => Ok(limit as usize),
        limit => Err(invalid("limit", format!("must be at most {MAX_LIMIT}, is {limit}"))),
    }
}

/// The result of a search.
#[derive(Debug)]
pub(in crate::services) struct Found {
    /// Newest last.
    pub events: Vec<v1::Event>,
    /// Whether older matching events may exist.
    pub truncated: bool,
}

/// Collects events, newest first, within the limits.
struct Collected<'a> {
    filter: &'a Filter,
    newest_first: Vec<v1::Event>,
    limit: usize,
    bytes: usize,
    /// Whether the first event of the filter's single sandbox was found.
    begun: bool,
}

impl<'a> Collected<'a> {
    fn new(filter: &'a Filter, limit: usize) -> Self {
        Self { filter, newest_first: Vec::new(), limit, bytes: 0, begun: false }
    }

    fn add(&mut self, wire: v1::Event) {
        self.bytes += prost::Message::encoded_len(&wire);
        self.newest_first.push(wire);
    }

    fn is_full(&self) -> bool {
        self.newest_first.len() >= self.limit || self.bytes >= MAX_BYTES
    }

    fn end(mut self, truncated: bool) -> Found {
        self.newest_first.reverse();
        Found { events: self.newest_first, truncated }
    }
}

impl Sink for Collected<'_> {
    fn wants(&self, event: &Event) -> bool {
        // A sandbox's first event ends the search, even if the filter excludes its type.
        self.filter.matches(event) || self.is_first(event)
    }

    fn take(&mut self, revision: Revision, time: Timestamp, core: &Event) {
        self.begun = self.is_first(core);
        if self.filter.matches(core) {
            self.add(event(revision, time, core));
        }
    }

    fn is_done(&self) -> Option<Ended> {
        if self.begun { Some(Ended::Complete) } else { self.is_full().then_some(Ended::More) }
    }
}

impl Collected<'_> {
    fn is_first(&self, event: &Event) -> bool {
        let Filter { sandbox, namespace, reach, .. } = self.filter;
        // A sandbox of another namespace or owner must not end the search: `truncated` would reveal that its id exists.
        let is_wanted = |(id, name): &(SandboxId, SandboxName)| {
            sandbox.as_ref() == Some(id) && namespace.as_ref().is_none_or(|wanted| *wanted == name.namespace)
        };
        // The `previous` of an event about a volume refers to that volume.
        event.header.previous == 0
            && reach.includes(event.header.subject.owner.as_ref())
            && event.header.subject.volume.is_none()
            && event.header.subject.sandbox.as_ref().is_some_and(is_wanted)
    }
}

/// The index key: the filter's subject that has the fewest events. A list's filter without a subject selects
/// changes to access.
fn key_of(filter: &Filter) -> Key {
    let name = filter.namespace.as_ref().zip(filter.name.as_ref());
    let namespace = filter.namespace.as_ref();
    let volume = namespace.zip(filter.volume.as_ref());
    (filter.sandbox.as_ref().map(Key::sandbox))
        .or(volume.map(|(namespace, volume)| Key::volume(namespace, &volume.base, volume.kind)))
        .or(name.map(|(namespace, name)| Key::name(namespace, name)))
        .or(filter.agent.as_ref().map(Key::agent))
        .or(namespace.map(Key::namespace))
        .unwrap_or_else(Key::access)
}

/// Finds events in the history, for callers and for peers. Cheap to clone.
#[derive(Clone)]
pub struct Searcher {
    history: History,
    index: SubjectIndex,
    others: Option<Arc<OtherNodes>>,
    scans: Arc<Semaphore>,
    /// The turn of each namespace that is being searched.
    turns: Arc<Mutex<HashMap<Label, Weak<Semaphore>>>>,
    /// Runs the searches for peers, whose requests arrive on Raft's threads.
    threads: Handle,
}

impl Searcher {
    /// Creates a searcher over a node's history. Searches for peers run on `threads`.
    pub fn new(raft: &RaftNode, threads: Handle) -> Self {
        let others = Some(Arc::clone(raft.others()));
        Self::over(raft.history().clone(), raft.index().clone(), others, threads)
    }

    pub(in crate::services) fn over(
        history: History,
        index: SubjectIndex,
        others: Option<Arc<OtherNodes>>,
        threads: Handle,
    ) -> Self {
        Self {
            history,
            index,
            others,
            scans: Arc::new(Semaphore::new(MAX_SCANS)),
            turns: Arc::default(),
            threads,
        }
    }

    /// Lets a namespace run one scan at a time. Searches of all namespaces do not take turns.
    pub(in crate::services) fn turn(&self, namespace: Option<&Label>) -> Arc<Semaphore> {
        let fresh = Arc::new(Semaphore::new(1));
        let Some(namespace) = namespace else { return fresh };
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        turns.entry(namespace.clone()).or_insert_with(|| Arc::downgrade(&fresh)).upgrade().unwrap_or(fresh)
    }

    /// The newest matching events up to a revision.
    pub(in crate::services) async fn events(
        &self,
        newest: Revision,
        filter: &Filter,
        limit: usize,
        deadline: Instant,
    ) -> Result<Found, HistoryError> {
        let mut collected = Collected::new(filter, limit);
        let ended = self.search(newest, filter, &mut collected, deadline).await?;
        let Ended::Compacted { oldest } = ended else { return Ok(collected.end(ended == Ended::More)) };
        let Some(others) = &self.others else { return Ok(collected.end(true)) };
        let limit = (limit - collected.newest_first.len()) as u32;
        let request = FindEventsRequest { filter: Some(filter.to_wire()), before_revision: oldest, limit };
        let older = match ask_peers(others, &request, deadline.min(Instant::now() + PEER_TIMEOUT)).await {
            // Peers may have more, but the local events are still worth returning.
            Err(HistoryError::NotYet { .. }) if !collected.newest_first.is_empty() => {
                return Ok(collected.end(true));
            }
            older => older?,
        };
        let is_revealed = |wire: &v1::Event| {
            filter.reveals(wire.owner.as_ref().map(|owner| owner.id.as_str()), wire.r#type())
        };
        for wire in older.events.into_iter().rev().filter(is_revealed) {
            if collected.is_full() {
                return Ok(collected.end(true));
            }
            collected.add(wire);
        }
        Ok(collected.end(older.truncated))
    }

    async fn search(
        &self,
        newest: Revision,
        filter: &Filter,
        collected: &mut Collected<'_>,
        deadline: Instant,
    ) -> Result<Ended, HistoryError> {
        let key = key_of(filter);
        let history = &self.history;
        let index = &self.index;
        let scans = &self.scans;
        let turn = self.turn(filter.namespace.as_ref());
        Search { history, index, scans, turn: &turn, key, deadline }.run(newest, collected).await
    }

    /// Searches only the local history, for a peer.
    async fn for_peer(&self, request: FindEventsRequest) -> Result<FindEventsResponse, Status> {
        let filter = Filter::for_list(request.filter.as_ref()).map_err(rejected)?;
        let limit = list_limit(request.limit).map_err(rejected)?;
        let mut collected = Collected::new(&filter, limit);
        let newest = request.before_revision.saturating_sub(1);
        if self.history.newest_revision() < newest {
            return Err(Status::unavailable("this node is behind"));
        }
        let ended = self.search(newest, &filter, &mut collected, Instant::now() + PEER_TIMEOUT).await;
        let ended = ended.map_err(|error| history_status(&error))?;
        let found = collected.end(ended != Ended::Complete);
        let oldest_revision = self.history.oldest_revision();
        Ok(FindEventsResponse { events: found.events, truncated: found.truncated, oldest_revision })
    }
}

impl EventFinder for Searcher {
    fn find(&self, request: FindEventsRequest) -> BoxFuture<'static, Result<FindEventsResponse, Status>> {
        let searcher = self.clone();
        // The task ends by its deadline even if nobody awaits it.
        let found = self.threads.spawn(async move { searcher.for_peer(request).await });
        Box::pin(async move {
            found.await.unwrap_or_else(|stopped| Err(Status::unavailable(stopped.to_string())))
        })
    }
}

/// Returns the first complete response from a peer, or else the one that reaches back furthest.
async fn ask_peers(
    others: &OtherNodes,
    request: &FindEventsRequest,
    deadline: Instant,
) -> Result<FindEventsResponse, HistoryError> {
    let asked = others.all().into_iter().map(|(id, member)| async move {
        let response = async {
            others.client(id, &member)?.find_events(request.clone()).await.map_err(|status| reason(&status))
        };
        let response = timeout_at(deadline, response)
            .await
            .unwrap_or_else(|_| Err("timed out waiting for a response".to_owned()));
        response.map(tonic::Response::into_inner).map_err(|why| format!("{}: {why}", member.name))
    });
    let mut responses: FuturesUnordered<_> = asked.collect();
    let mut best =
        FindEventsResponse { truncated: true, oldest_revision: request.before_revision, events: Vec::new() };

    let mut silent = Vec::new();
    while let Some(response) = responses.next().await {
        match response {
            Ok(response) if !response.truncated => return Ok(response),
            Ok(response) if response.oldest_revision < best.oldest_revision => best = response,
            Ok(_) => {}
            Err(why) => silent.push(why),
        }
    }
    // While a silent peer may have the history, an empty list would wrongly say that there are no such events.
    match others.nowhere(best.oldest_revision, &silent) {
        not_yet @ HistoryError::NotYet { .. } if best.events.is_empty() => Err(not_yet),
        _ => Ok(best),
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::VolumeCommand;
    use test_lives::world::World;

    use super::*;
    use crate::services::testing::WorldExt as _;

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(30)
    }

    /// Two successive sandboxes with the same name, and another sandbox between them.
    fn world() -> (World, Filter, Vec<Revision>) {
        let mut world = World::with_agent();
        let (first, _) = world.create_strong("web");
        world.create_strong("other");
        world.terminate(&first);
        world.create_strong("web");
        let namespace = Some("default".parse().unwrap());
        let name = Some("web".parse().unwrap());
        let filter = Filter { namespace, name, ..Filter::default() };
        let mut all = Vec::new();
        for applied in &world.applied() {
            for (event, revision) in applied.entry.events.iter().zip(applied.first_revision..) {
                if filter.matches(event) {
                    all.push(revision);
                }
            }
        }
        assert_eq!(all.len(), 5, "created, allocated, terminating; created, allocated");
        (world, filter, all)
    }

    #[tokio::test]
    async fn the_index_finds_the_events_of_volumes() {
        use v1::EventType::{
            SandboxAllocated, SandboxCreated, SandboxRunning, VolumeAttached, VolumeCheckpointed,
            VolumeCreated, VolumeSnapshotCreated,
        };
        let mut world = World::with_volumes();
        let (id, home) = world.run_with_home("web");
        world.checkpoint(&home, false);
        let name = "base".parse().unwrap();
        world.run_volume(VolumeCommand::CreateSnapshot { volume: home, name, ready: None });
        world.run_volume(VolumeCommand::Create {
            name: World::volume_name("web"),
            size_bytes: None,
            from: None,
        });
        let (history, _publisher, _) = world.history(1);
        let directory = tempfile::tempdir().unwrap();
        let searcher = searcher(history, &directory);
        searcher.index.fill(&world.applied(), 4).unwrap();
        let types = async |wire| {
            let filter = Filter::for_list(Some(&wire)).unwrap();
            let found = searcher.events(world.state.revision(), &filter, 100, soon()).await.unwrap();
            found.events.iter().map(v1::Event::r#type).collect::<Vec<_>>()
        };
        let of_volume = |name: &str| v1::EventFilter { volume: name.into(), ..Default::default() };
        let of_home = [VolumeCreated, VolumeAttached, VolumeCheckpointed, VolumeSnapshotCreated];
        assert_eq!(types(of_volume("web.home")).await, of_home);
        assert_eq!(types(of_volume("web")).await, [VolumeCreated]);
        let of_sandbox = v1::EventFilter { sandbox_id: id.to_string(), ..Default::default() };
        assert_eq!(
            types(of_sandbox).await,
            [SandboxCreated, SandboxAllocated, VolumeAttached, SandboxRunning]
        );
        assert_eq!(
            types(v1::EventFilter { namespace: "default".into(), ..Default::default() }).await.len(),
            8
        );
        assert_eq!(types(v1::EventFilter { namespace: "other".into(), ..of_volume("web") }).await, []);
    }

    fn revisions(found: &Found) -> Vec<Revision> {
        found.events.iter().map(|event| event.revision).collect()
    }

    /// A searcher over a history, with an index that covers part of it.
    fn searcher(history: History, directory: &tempfile::TempDir) -> Searcher {
        Searcher::over(history, SubjectIndex::open(directory.path()).unwrap(), None, Handle::current())
    }

    #[tokio::test]
    async fn finds_newest_events_and_truncation_with_and_without_an_index() {
        let (world, filter, all) = world();
        let (history, ..) = world.history(1);
        let directory = tempfile::tempdir().unwrap();
        let searcher = searcher(history, &directory);
        let newest = world.state.revision();
        for indexed in 0..=world.entries.len() {
            for limit in 1..=6 {
                let found = searcher.events(newest, &filter, limit, soon()).await.unwrap();
                assert_eq!(revisions(&found), all[all.len().saturating_sub(limit)..], "{indexed} indexed");
                assert_eq!(found.truncated, limit <= all.len(), "limit {limit}");
            }
            let found = searcher.events(all[3] - 1, &filter, 10, soon()).await.unwrap();
            assert_eq!(revisions(&found), all[..3], "only up to the revision of the read");
            if let Some(next) = world.applied().get(indexed) {
                searcher.index.append(std::slice::from_ref(next));
            }
        }
    }

    #[tokio::test]
    async fn a_history_that_begins_later_is_truncated() {
        let (world, filter, all) = world();
        let (history, ..) = world.history(all[2]);
        let directory = tempfile::tempdir().unwrap();
        let searcher = searcher(history, &directory);
        let found = searcher.events(world.state.revision(), &filter, 10, soon()).await.unwrap();
        assert_eq!(revisions(&found), all[2..]);
        assert!(found.truncated);
        let late = searcher.events(world.state.revision(), &filter, 10, Instant::now()).await.unwrap();
        assert!(late.truncated && late.events.is_empty(), "the deadline bounds it");
    }

    #[tokio::test]
    async fn the_history_of_one_sandbox_is_complete_when_its_first_event_is_found() {
        let (world, _, all) = world();
        let web = world.state.sandbox_named(&World::name("web")).unwrap().id.clone();
        let filter = Filter { sandbox: Some(web), ..Filter::default() };
        let directory = tempfile::tempdir().unwrap();
        let begins_with_it = searcher(world.history(all[3]).0, &directory);
        let found = begins_with_it.events(world.state.revision(), &filter, 10, soon()).await.unwrap();
        assert_eq!((revisions(&found), found.truncated), (all[3..].to_vec(), false));
        let found = begins_with_it.events(world.state.revision(), &filter, 1, soon()).await.unwrap();
        assert_eq!((revisions(&found), found.truncated), (all[4..].to_vec(), true));
        let types = vec![v1::EventType::SandboxAllocated];
        let typed = Filter { types, ..filter.clone() };
        let found = begins_with_it.events(world.state.revision(), &typed, 10, soon()).await.unwrap();
        assert_eq!((revisions(&found), found.truncated), (all[4..].to_vec(), false));
        let elsewhere = Filter { namespace: Some("other".parse().unwrap()), ..filter.clone() };
        let found = begins_with_it.events(world.state.revision(), &elsewhere, 10, soon()).await.unwrap();
        assert!(found.truncated && found.events.is_empty(), "as for an id that never existed");
        let later = searcher(world.history(all[4] + 1).0, &directory);
        let found = later.events(world.state.revision(), &filter, 10, soon()).await.unwrap();
        assert!(found.truncated && found.events.is_empty());
    }

    #[test]
    fn limits_have_a_default_and_a_bound() {
        assert_eq!(list_limit(0).unwrap(), DEFAULT_LIMIT as usize);
        assert_eq!(list_limit(MAX_LIMIT).unwrap(), MAX_LIMIT as usize);
        assert!(list_limit(MAX_LIMIT + 1).is_err());
    }
}
