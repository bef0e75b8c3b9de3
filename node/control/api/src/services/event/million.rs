//! Measures reading one subject's history among a million events, directly from the log and without a cluster.

use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use rand::RngExt as _;
use sandkeeper_control_consensus::history::checkpoints::Checkpoint;
use sandkeeper_control_consensus::history::index::{self, SubjectIndex};
use sandkeeper_control_consensus::history::{AppliedEntry, FEED_BYTES, History, Recorder, digests_of};
use sandkeeper_control_consensus::replica::{Publisher, View};
use sandkeeper_control_log::raft_types::{EntryData, LogEntry, LogId, StoredMembership};
use sandkeeper_control_log::storage::log::{LogOptions, LogStore};
use sandkeeper_statemachine::{
    Actor, AgentId, Entry, Event, EventKind, Header, Revision, SandboxId, SandboxName, State, Subject,
    Timestamp,
};
use test_lives::filler::{bytes_in, filler};

use crate::services::Searcher;
use crate::services::convert::event::Filter;

const EVENTS: u64 = 1_000_000;
const EVENTS_OF_ONE: u64 = 5;
/// The number of sandboxes between two events of the same sandbox.
const APART: u64 = 1_000;
const NAMES: u64 = 40_000;
const AGENTS: u64 = 100;
const SAMPLES: u32 = 1_000;

fn sandbox(number: u64) -> (SandboxId, SandboxName) {
    let name = format!("sandbox-{}", number % NAMES).parse().unwrap();
    let mut id = [0; 16];
    id[..8].copy_from_slice(&number.to_be_bytes());
    (SandboxId::Fast(id), SandboxName { namespace: "default".parse().unwrap(), name })
}

fn agent(number: u64) -> AgentId {
    format!("agent-{}", number % AGENTS).parse().unwrap()
}

/// An event about a sandbox that changes nothing but the revision.
fn event(number: u64, previous: Revision) -> Event {
    let subject =
        Subject { owner: None, volume: None, sandbox: Some(sandbox(number)), agent: Some(agent(number)) };
    let reason = "terminated by the caller".to_owned();
    let header = Header {
        cause: None,
        actor: Actor::Client("somebody".into()),
        reason,
        request: None,
        subject,
        previous,
    };
    Event { header, kind: EventKind::RequestsPruned { until: Timestamp(0), limit: 1 } }
}

/// A timestamp later than those of all earlier revisions.
fn time_after(revision: Revision) -> Timestamp {
    Timestamp(1_700_000_000_000_000_000 + revision.cast_signed() * 1_000)
}

/// The log and its recorder, filled as the state machine would, with one entry per event.
struct Filled {
    store: LogStore,
    recorder: Recorder,
    publisher: Publisher,
    state: State,
    next: u64,
}

impl Filled {
    fn entry(&mut self, entry: Entry) -> LogEntry {
        let index = self.next;
        let term = 1;
        let digest = self.state.history_digest();
        self.recorder.pass(Checkpoint { index, revision: self.state.revision(), digest });
        self.state.apply(&entry, term);
        let data = EntryData::from_bytes(entry.encoded().clone());
        let applied = AppliedEntry::new(term, index, Arc::new(entry));
        self.recorder.applied(applied, digests_of(&self.state));
        self.next += 1;
        LogEntry { log_id: LogId::new(term.into(), index), payload: EntryPayload::Normal(data) }
    }

    async fn fill(&mut self) {
        let sandboxes = EVENTS / EVENTS_OF_ONE;
        let mut newest = vec![0; sandboxes as usize];
        let mut batch = vec![self.entry(filler(0, 1, 1))];
        for step in 0..sandboxes + APART * EVENTS_OF_ONE {
            for number in (0..EVENTS_OF_ONE).filter_map(|turn| step.checked_sub(turn * APART)) {
                if number < sandboxes {
                    let base = self.state.revision();
                    let entry =
                        Entry::new(base, 1, time_after(base), vec![event(number, newest[number as usize])]);
                    newest[number as usize] = base + 1;
                    batch.push(self.entry(entry));
                }
            }
            if batch.len() >= 1_000 {
                self.store.blocking_append(std::mem::take(&mut batch)).await.unwrap();
            }
        }
        self.store.blocking_append(batch).await.unwrap();
        let applied = Some(LogId::new(1.into(), self.next - 1));
        self.store.save_committed(applied).await.unwrap();
        let state = self.state.clone();
        let membership = StoredMembership::default();
        self.publisher.publish(View { state, applied, membership });
    }
}

/// Reads random histories and prints the latencies.
async fn measure(
    searcher: &Searcher,
    newest: Revision,
    whose: &str,
    wanted: usize,
    filter: impl Fn(u64) -> Filter,
) {
    let mut took = Vec::new();
    let mut first = Duration::ZERO;
    for sample in 0..SAMPLES {
        let filter = filter(rand::rng().random_range(0..EVENTS / EVENTS_OF_ONE));
        let began = Instant::now();
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        let found = searcher.events(newest, &filter, 1_000, deadline).await.unwrap();
        took.push(began.elapsed());
        assert_eq!(found.events.len(), wanted, "{whose}");
        if sample == 0 {
            first = took[0];
        }
        if sample == 99 && took[50] > Duration::from_millis(200) {
            break;
        }
    }
    took.sort();
    let at = |share: f64| took[((took.len() - 1) as f64 * share) as usize];
    let p50 = at(0.5);
    let p99 = at(0.99);
    let max = at(1.0);
    let line =
        format!("{whose:30} {wanted:5} events: p50 {p50:?}, p99 {p99:?}, max {max:?}, the first {first:?}");
    writeln!(std::io::stdout(), "{line}").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn measure_history_lookup_in_a_million_events() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let sections = dir.path().join("index");
    let store = LogStore::open(&log, LogOptions::default()).unwrap();
    let (publisher, replica) = Publisher::new();
    let recorder = Recorder::new(FEED_BYTES);
    let history = History::new(recorder.clone(), replica, Arc::new(store.reader()));
    let mut filled = Filled { store, recorder, publisher, state: State::new(), next: 0 };
    filled.fill().await;
    let newest = filled.state.revision();
    let subjects = SubjectIndex::open(&sections).unwrap();
    let began = Instant::now();
    let builder = tokio::spawn(index::run(history.clone(), subjects.clone()));
    while subjects.covered_before(newest + 1) < newest {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let built = began.elapsed();
    while filled.store.reader().find_places().await.unwrap() {}
    let per_event = |directory: &std::path::Path| bytes_in(directory) as f64 / newest as f64;
    let line = format!(
        "{newest} events; on disk, bytes for each: log {:.0}, index {:.1}; the index was built in {built:?}",
        per_event(&log),
        per_event(&sections)
    );
    writeln!(std::io::stdout(), "{line}").unwrap();
    let searcher = Searcher::over(history, subjects, None, tokio::runtime::Handle::current());
    let of = |filter: Filter| Filter { namespace: Some("default".parse().unwrap()), ..filter };
    let by_id = |number| of(Filter { sandbox: Some(sandbox(number).0), ..Filter::default() });
    let by_name = |number| of(Filter { name: Some(sandbox(number).1.name), ..Filter::default() });
    let of_agent = |number| Filter { agent: Some(agent(number)), ..Filter::default() };
    measure(&searcher, newest, "a sandbox, by id", EVENTS_OF_ONE as usize, by_id).await;
    let lives = (EVENTS / NAMES) as usize;
    measure(&searcher, newest, "a name with five lives", lives, by_name).await;
    measure(&searcher, newest, "the last 1,000 of an agent", 1_000, of_agent).await;
    let nobody = |_| of(Filter { name: Some("nobody".parse().unwrap()), ..Filter::default() });
    measure(&searcher, newest, "a name that nobody had", 0, nobody).await;
    builder.abort();
}
