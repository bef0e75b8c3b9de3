//! The oracle: receives every event and operation, and checks them against the invariants.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::{Mutex, MutexGuard};
use sandkeeper_client::{Client, v1};
use tokio::sync::watch;
use tokio::time::sleep;

use super::event_counts::EventCounts;
use super::fold::Fold;
use super::invariants::capacity::Totals;
use super::invariants::claims::Claims;
use super::invariants::digests::Digests;
use super::invariants::durable::{Durable, Heard, acknowledged};
use super::invariants::jobs::Jobs;
use super::invariants::request_ids::RequestIds;
use super::invariants::usage::UsageFold;
use super::invariants::watches::Watcher;
use super::invariants::{linearizable, single_life};
use super::record::{Action, JOBS, Operation, Outcome};
use super::timeline::Timeline;
use super::violation::{Breach, Invariant, Violation};
use super::volumes::notes::Notes;
use crate::liveness_log;

/// A rejection is checked after this delay, when the events that may explain it are known.
const SETTLES: Duration = Duration::from_secs(1);
/// The maximum number of recorded violations.
const ENOUGH: usize = 100;
/// The polling interval for the history.
const POLL: Duration = Duration::from_millis(10);

/// Operation counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Successful writes.
    pub acknowledged: u64,
    /// Successful reads.
    pub read: u64,
    /// Refused.
    pub refused: u64,
    /// Calls without a response, which were retried.
    pub unknown: u64,
}

/// The checker that all workers and observers share.
#[derive(Debug)]
pub struct Oracle {
    began: Instant,
    /// The highest revision that any client has seen.
    floor: AtomicU64,
    inner: Mutex<Inner>,
    notes: Mutex<Notes>,
    violated: watch::Sender<usize>,
}

#[derive(Debug)]
struct Inner {
    durable: Durable,
    fold: Fold,
    totals: Totals,
    digests: Digests,
    request_ids: RequestIds,
    claims: Claims,
    jobs: Jobs,
    usage: UsageFold,
    timeline: Timeline,
    /// Each event's namespace, as an index into `names`.
    spaces: Vec<u16>,
    names: Vec<String>,
    /// Operations that wait for the history to reach a revision.
    later: BTreeMap<u64, Vec<Operation>>,
    /// Rejections, with the time from which they can be checked.
    refusals: VecDeque<(Duration, Operation)>,
    /// Rejections, with the revision that the history must reach first.
    settled: VecDeque<(u64, Operation)>,
    counts: Counts,
    event_counts: EventCounts,
    refusal_counts: BTreeMap<String, u64>,
    checks: BTreeMap<Invariant, u64>,
    violations: Vec<Violation>,
    /// Whether the history has a correction of time. That changes the times of earlier events too.
    is_time_corrected: bool,
    /// The first difference of times. It is a violation unless the history turns out to have a correction.
    changed_times: Option<(Duration, Breach)>,
    /// When the removal of each sandbox was observed, in hundredths of a second since boot.
    gone: HashMap<String, u64>,
    /// The generations that run on the mock agent.
    alive: HashSet<(String, u64)>,
}

impl Oracle {
    /// An empty oracle that logs to `timeline`.
    pub fn new(timeline: Timeline) -> Self {
        let inner = Inner {
            durable: Durable::default(),
            fold: Fold::default(),
            totals: Totals::default(),
            digests: Digests::default(),
            request_ids: RequestIds::default(),
            claims: Claims::default(),
            jobs: Jobs::default(),
            usage: UsageFold::default(),
            timeline,
            spaces: Vec::new(),
            names: Vec::new(),
            later: BTreeMap::new(),
            refusals: VecDeque::new(),
            settled: VecDeque::new(),
            counts: Counts::default(),
            event_counts: EventCounts::default(),
            refusal_counts: BTreeMap::new(),
            checks: BTreeMap::new(),
            violations: Vec::new(),
            is_time_corrected: false,
            changed_times: None,
            gone: HashMap::new(),
            alive: HashSet::new(),
        };
        let violated = watch::channel(0).0;
        Self {
            began: Instant::now(),
            floor: AtomicU64::new(0),
            inner: Mutex::new(inner),
            notes: Mutex::default(),
            violated,
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// What clients and faults report to the volume audit.
    pub fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock()
    }

    /// Since the campaign's start.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// The highest revision that any client has seen. A read that begins now must not be older.
    pub fn floor(&self) -> u64 {
        self.floor.load(Ordering::SeqCst)
    }

    /// The last known revision of the history.
    pub fn head(&self) -> u64 {
        self.inner().fold.head()
    }

    /// Makes a linearizable read, waits until the history reaches its revision, and returns that revision.
    ///
    /// # Errors
    /// If that takes longer than `deadline`.
    pub async fn catch_up(&self, client: &Client, deadline: Duration) -> anyhow::Result<u64> {
        let until = self.now() + deadline;
        let read = v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), min_revision: 0 };
        let revision = client.with_deadline(deadline).capacity(read).await?.revision;
        while self.head() < revision {
            ensure!(self.now() < until, "the history does not reach revision {revision}");
            sleep(POLL).await;
        }
        Ok(revision)
    }

    /// Receives a number above 0 after a violation.
    pub fn violated(&self) -> watch::Receiver<usize> {
        self.violated.subscribe()
    }

    /// Records events from a replica's history.
    pub fn hear(&self, node: usize, events: &[v1::Event]) -> Heard {
        let now = self.now();
        let mut inner = self.inner();
        for event in events {
            inner.count(Invariant::Durable, 1);
            match inner.durable.hear(node, event) {
                Ok(Heard::New) => {
                    self.floor.fetch_max(event.revision, Ordering::SeqCst);
                    inner.learn(now, event);
                }
                Ok(Heard::Known) => {}
                Ok(Heard::Early) => return Heard::Early,
                Err(breach) => inner.violate(now, breach),
            }
        }
        inner.judge(now, self.floor());
        self.tell(&inner);
        Heard::Known
    }

    /// Records a completed call.
    pub fn note(&self, operation: Operation) {
        let now = self.now();
        if let Some(at) = operation.outcome.revision() {
            self.floor.fetch_max(at, Ordering::SeqCst);
        }
        let mut inner = self.inner();
        inner.timeline.operation(&operation);
        inner.counters(&operation);
        inner.count(Invariant::Linearizable, u64::from(operation.outcome.is_ok()));
        if let Err(breach) = linearizable::fresh(&operation) {
            inner.violate(now, breach);
        }
        match operation.outcome.revision() {
            Some(at) => inner.later.entry(at).or_default().push(operation),
            None if matches!(operation.outcome, Outcome::Refused(_)) => {
                inner.refusals.push_back((now + SETTLES, operation));
            }
            None => {}
        }
        inner.judge(now, self.floor());
        self.tell(&inner);
    }

    /// Records the cluster's own digest comparison.
    pub fn verified(&self, answer: &v1::VerifyResponse) {
        let now = self.now();
        let mut inner = self.inner();
        inner.count(Invariant::Digests, 1);
        if let Err(breach) = inner.digests.verified(answer) {
            inner.violate(now, breach);
        }
        self.tell(&inner);
    }

    /// Records a watcher's message.
    pub fn watched(&self, watcher: &mut Watcher, message: &v1::WatchEventsResponse) {
        let now = self.now();
        self.floor.fetch_max(message.revision, Ordering::SeqCst);
        let mut inner = self.inner();
        let head = inner.fold.head();
        let heard =
            watcher.hear(message).and_then(|()| watcher.compare(head, |revision| inner.truth(revision)));
        match heard {
            Ok(count) => inner.count(Invariant::Watches, count),
            Err(breach) => inner.violate(now, breach),
        }
        self.tell(&inner);
    }

    /// Records the result of an external check.
    pub fn checked(&self, invariant: Invariant, result: Result<(), Breach>) {
        let now = self.now();
        let mut inner = self.inner();
        inner.count(invariant, 1);
        if let Err(breach) = result {
            inner.violate(now, breach);
        }
        self.tell(&inner);
    }

    /// Records whether a generation runs on the mock agent.
    pub fn lives(&self, sandbox_id: &str, generation: u64, alive: bool) {
        let life = (sandbox_id.to_owned(), generation);
        let mut inner = self.inner();
        if alive {
            inner.alive.insert(life);
        } else {
            inner.alive.remove(&life);
        }
    }

    /// Adds a note to the timeline.
    pub fn remark(&self, text: &str) {
        let now = self.now();
        self.inner().timeline.note(now, text);
    }

    /// Queries the model.
    pub fn with_fold<T>(&self, ask: impl FnOnce(&Fold) -> T) -> T {
        ask(&self.inner().fold)
    }

    /// Whether the cluster has corrected its time. The model's times are then out of date.
    pub fn is_time_corrected(&self) -> bool {
        self.inner().is_time_corrected
    }

    /// The usage by the events so far.
    pub fn usage(&self) -> UsageFold {
        self.inner().usage.clone()
    }

    /// The sandbox that a request created.
    pub fn made_by(&self, namespace: &str, request_id: &str) -> Option<String> {
        self.inner().request_ids.made_by(namespace, request_id).cloned()
    }

    /// When the removal of a sandbox was observed, in hundredths of a second since boot.
    pub fn gone(&self, sandbox_id: &str) -> Option<u64> {
        self.inner().gone.get(sandbox_id).copied()
    }

    /// Ends the campaign. The history is complete, so operations that still wait for a revision will never reach it.
    pub fn close(&self) {
        let now = self.now();
        let mut inner = self.inner();
        let floor = self.floor();
        inner.judge(now + SETTLES, floor);
        inner.judge(now + SETTLES, floor);
        for operation in std::mem::take(&mut inner.later).into_values().flatten() {
            if let Err(breach) = acknowledged(&inner.fold, &operation) {
                inner.violate(now, breach);
            }
        }
        if let Some((noticed, breach)) = inner.changed_times.take().filter(|_| !inner.is_time_corrected) {
            inner.violate(noticed, breach.only_times(false));
        }
        self.tell(&inner);
    }

    /// How often each invariant was checked.
    pub fn checks(&self) -> BTreeMap<Invariant, u64> {
        let inner = self.inner();
        let mut checks = inner.checks.clone();
        *checks.entry(Invariant::Digests).or_default() += inner.digests.compared();
        checks
    }

    /// The violations so far.
    pub fn violations(&self) -> Vec<Violation> {
        self.inner().violations.clone()
    }

    /// Operation counts by outcome.
    pub fn counts(&self) -> Counts {
        self.inner().counts
    }

    /// The number of events by type, and by cause where that marks a rare path.
    pub fn event_counts(&self) -> BTreeMap<String, u64> {
        self.inner().event_counts.by_name()
    }

    /// The number of rejected calls by reason.
    pub fn refusal_counts(&self) -> BTreeMap<String, u64> {
        self.inner().refusal_counts.clone()
    }

    /// Writes the timeline of all violations.
    ///
    /// # Errors
    /// If it can't be written.
    pub fn write_timeline(&self) -> std::io::Result<std::path::PathBuf> {
        let mut inner = self.inner();
        let violations = inner.violations.clone();
        inner.timeline.write_timeline(&violations)
    }

    fn tell(&self, inner: &Inner) {
        let count = inner.violations.len();
        self.violated.send_if_modified(|known| std::mem::replace(known, count) != count);
    }
}

impl Inner {
    fn count(&mut self, invariant: Invariant, by: u64) {
        *self.checks.entry(invariant).or_default() += by;
    }

    fn violate(&mut self, now: Duration, breach: Breach) {
        if breach.is_only_times {
            self.changed_times.get_or_insert((now, breach));
        } else if self.violations.len() < ENOUGH {
            self.timeline.note(now, &format!("VIOLATION of {}: {}", breach.invariant, breach.what));
            self.violations.push(Violation::new(breach, now));
        }
    }

    fn counters(&mut self, operation: &Operation) {
        let counts = &mut self.counts;
        match &operation.outcome {
            Outcome::Refused(refused) => {
                counts.refused += 1;
                *self.refusal_counts.entry(refused.reason.clone()).or_default() += 1;
            }
            Outcome::Unknown(_) => counts.unknown += 1,
            _ if operation.is_read() => counts.read += 1,
            Outcome::CreatedAll { sandboxes, .. } => counts.acknowledged += sandboxes.len() as u64,
            _ => counts.acknowledged += 1,
        }
    }

    /// Applies a new event.
    fn learn(&mut self, now: Duration, event: &v1::Event) {
        self.timeline.event(now, event);
        self.event_counts.add(event);
        self.is_time_corrected |= event.r#type() == v1::EventType::TimeCorrected;
        let space = self.names.iter().position(|name| *name == event.namespace).unwrap_or_else(|| {
            self.names.push(event.namespace.clone());
            self.names.len() - 1
        });
        self.spaces.push(u16::try_from(space).unwrap_or(u16::MAX));
        self.usage.apply(event);
        let folded = self.fold.apply(event);
        let fits = self.totals.fits(&self.fold, event);
        let made = self.request_ids.event(event);
        let owned = self.claims.event(event);
        let finished = self.jobs.event(event);
        self.count(Invariant::OneOwner, u64::from(event.r#type() == v1::EventType::SandboxClaimed));
        if event.r#type() == v1::EventType::SandboxRemoved {
            self.gone.insert(event.sandbox_id.clone(), liveness_log::now());
        }
        self.count(Invariant::Capacity, 1);
        self.count(Invariant::RequestIds, 1);
        self.count(Invariant::OneWriter, u64::from(event.volume.is_some()));
        let fooled =
            single_life::released(event, |id, generation| self.alive.contains(&(id.to_owned(), generation)));
        for breach in [folded, fits, made, owned, finished, fooled].into_iter().filter_map(Result::err) {
            self.violate(now, breach);
        }
    }

    fn truth(&self, revision: u64) -> Option<(u64, String)> {
        let hash = self.durable.hash(revision)?;
        let space = *self.spaces.get(usize::try_from(revision - 1).ok()?)?;
        Some((hash, self.names.get(usize::from(space))?.clone()))
    }

    /// Runs the checks that are now possible.
    fn judge(&mut self, now: Duration, floor: u64) {
        let head = self.fold.head();
        while let Some(entry) = self.later.first_entry().filter(|entry| *entry.key() <= head) {
            for operation in entry.remove() {
                self.judge_answer(now, &operation);
            }
        }
        while self.refusals.front().is_some_and(|(due, _)| *due <= now) {
            if let Some((_, operation)) = self.refusals.pop_front() {
                self.settled.push_back((floor, operation));
            }
        }
        while self.settled.front().is_some_and(|(upper, _)| *upper <= head) {
            if let Some((_, operation)) = self.settled.pop_front() {
                self.count(Invariant::Linearizable, 1);
                self.count(Invariant::RequestIds, 1);
                let untrue = linearizable::refusal(&self.fold, &operation, head);
                let forgotten = self.request_ids.refusal(&operation);
                let job = match &operation.action {
                    Action::SubmitJob(asked) | Action::GetJob(asked) => {
                        self.request_ids.made_by(JOBS, &asked.request_id)
                    }
                    _ => None,
                };
                let lost = job.map_or(Ok(()), |id| self.jobs.refusal(id, &operation));
                for breach in [untrue, forgotten, lost].into_iter().filter_map(Result::err) {
                    self.violate(now, breach);
                }
            }
        }
    }

    fn judge_answer(&mut self, now: Duration, operation: &Operation) {
        self.count(Invariant::Durable, 1);
        self.count(Invariant::RequestIds, 1);
        let mut breaches = Vec::new();
        breaches.extend(acknowledged(&self.fold, operation).err());
        breaches.extend(linearizable::content(&self.fold, operation).err());
        breaches.extend(self.request_ids.answer(operation).err());
        breaches.extend(self.claims.answer(operation).err());
        breaches.extend(self.jobs.answer(operation).err());
        if let Outcome::Capacity(answer) = &operation.outcome {
            self.count(Invariant::Capacity, 1);
            breaches.extend(self.totals.told(&self.fold, operation.node, answer));
            breaches.extend(self.digests.told(operation.node, answer).err());
        }
        for breach in breaches {
            self.violate(now, breach);
        }
    }
}
