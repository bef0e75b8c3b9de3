//! The decider: the one task, on the leader, that turns commands into entries.
//!
//! It runs for one term, and starts once an entry of that term has been applied here. It uses group commit: it takes a
//! bounded batch of queued commands (see [`gathering`] and [`batching_delay`]), decides them in order on a working copy
//! of the state, and proposes one entry. While that commits, it decides the next batch. Responses depend only on applied
//! entries:
//!
//! - A command that produced events is answered once its entry is applied.
//! - A command without events (a refusal, a duplicate, a no-op) is answered once all entries in the working copy are
//!   applied and a quorum has confirmed the leader after the decision, through the batch's own entry or a read index. A
//!   deposed leader therefore never responds "already exists".
//!
//! If an entry is skipped or its outcome is unknown, the working copy is invalid. The decider then stops and answers
//! all dependent commands with [`Undecided`]. Callers retry with the same request id.

mod backpressure;
mod batch;
mod batching_delay;
mod gathering;
mod images;
mod knowledge;
mod queue;
mod renewal;
mod reporter;
mod shares;
mod spans;
mod store_health;
mod supervisor;
#[cfg(test)]
mod tests;
mod turns;
mod weight;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use batch::Batch;
use batching_delay::BatchingDelay;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesOrdered, StreamExt};
pub use knowledge::LeaderKnowledge;
pub use queue::{
    CommandQueue, Full, MAX_QUEUED_BYTES, MAX_QUEUED_COMMANDS, MAX_QUEUED_NEW_WORK, QueueSender, Queued,
    queue,
};
pub(crate) use queue::{QUIET_BACKLOG, QUIET_RESERVE};
pub use reporter::ReporterId;
use sandkeeper_async::discard;
use sandkeeper_control_consensus::clock::{Clocks, LeaderClock};
use sandkeeper_control_log::raft_types::{Applied, EntryData};
use sandkeeper_control_log::storage::space::{DiskSpace, LowDisks};
use sandkeeper_control_metrics::Metrics;
use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use sandkeeper_statemachine::{
    AccessCommand, Actor, Command, Draft, Outcome, Rejection, Request, Revision, State, Term,
};
pub(crate) use shares::{Share, Shares};
pub use store_health::StoreReport;
pub use supervisor::supervise;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use uuid::Uuid;
#[doc(hidden)]
pub use {DeciderContext as Surroundings, ReporterId as Teller};

/// The most entries in flight. Several keep the CPU, the disks and the network busy at once, but each makes a failure
/// more expensive. See also [`CommandQueue::take`].
const MAX_IN_FLIGHT: usize = 4;

/// The most commands per entry: a few milliseconds of work, so that no response waits long for the others.
const MAX_BATCH: usize = 2_048;

/// The longest run without yielding. Raft may share this thread, and its heartbeats must not be delayed.
const LONGEST_STRETCH: Duration = Duration::from_millis(5);

/// The most bytes of commands that are taken at once: about an entry's worth.
const BATCH_BYTES: usize = 256 * 1024;

/// The minimum interval between checks for expiry and other time-based work.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(200);

/// The most consecutive rounds per check while work remains. Each forgets up to 3,000 requests.
const HOUSEKEEPING_ROUNDS: usize = 4;

/// The error for commands that arrive while the decider stops.
const STOPPING: &str = "the decider of this node is stopping";

/// The command was not decided, or its outcome is unknown. It may be retried with the same request id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Undecided(pub String);

/// Why a command is not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Every leader would refuse it in this state.
    Rejected(Rejection),
    /// The command is new work, and disk space is low.
    DiskLow(LowDisks),
    /// It made the decider panic, and must not be retried on the next leader.
    Panicked,
}

/// The result of a command.
pub type Answer = Result<Result<Outcome, Refusal>, Undecided>;

/// The outcome of a proposed entry.
pub type Fate = BoxFuture<'static, Result<Applied, Undecided>>;

/// What the decider needs of Raft.
pub trait Consensus: Send + Sync + 'static {
    /// Appends an entry as the leader of `term`. The outer future resolves once the entry is queued, in call order. The
    /// inner one resolves once it is applied, or its outcome cannot be determined.
    fn propose(&self, term: Term, entry: EntryData) -> BoxFuture<'_, Result<Fate, Undecided>>;

    /// Succeeds if a quorum, contacted after this call, confirms this node as the leader of `term`.
    fn confirm(&self, term: Term) -> BoxFuture<'static, Result<(), Undecided>>;

    /// The state that this node has applied, if it is available. The decider shares its memory.
    fn applied(&self) -> Option<State> {
        None
    }
}

/// What a decider needs besides the state and consensus.
#[derive(Clone)]
pub struct DeciderContext {
    /// What placement may use beyond the state.
    pub knowledge: LeaderKnowledge,
    /// Counts batches and their duration.
    pub metrics: Arc<Metrics>,
    /// The time of each term.
    pub clocks: Clocks,
    /// The disk space that decides whether new work is accepted.
    pub disk: DiskSpace,
    /// The cluster version to use if this decider creates the cluster.
    pub cluster_version: u32,
    /// Whether the cluster is secured if this decider creates it.
    pub secured: bool,
}

/// Runs the decider for one term, until it is cancelled or an entry or confirmation fails. Queued commands stay queued.
pub async fn run(
    term: Term,
    state: State,
    queue: &mut CommandQueue,
    consensus: Arc<dyn Consensus>,
    context: DeciderContext,
    stop: CancellationToken,
) {
    mark(Mark::LeaderElected);
    info!(term, revision = state.revision(), "this node is the leader; starting the decider");
    let clock = context.clocks.of(term, state.last_time());
    let mut decider = Decider {
        term,
        shared_at: state.revision(),
        working: state,
        consensus,
        knowledge: context.knowledge,
        metrics: context.metrics,
        clock,
        disk: context.disk,
        cluster_version: context.cluster_version,
        secured: context.secured,
        in_flight: FuturesOrdered::new(),
        commands_in_flight: 0,
        batching_delay: BatchingDelay::default(),
        // Delayed, so that callers are still served if housekeeping stops every decider.
        next_housekeeping: Instant::now() + HOUSEKEEPING_INTERVAL,
    };
    let ended = decider.serve(queue, &stop).await;
    for report in decider.batching_delay.take() {
        report.give_up(STOPPING);
    }
    // Refuse new commands meanwhile, because entries in flight may take long to resolve.
    tokio::select! {
        () = decider.drain(ended.is_ok()) => {}
        () = queue.refuse_all(STOPPING) => {}
    }
    discard(decider.working);
    match ended {
        Ok(()) => info!(term, "decider stopped"),
        Err(why) => {
            mark(Mark::WorkingCopyDiscarded);
            warn!(term, %why, "decider stopped; discarding its working copy");
        }
    }
}

struct Decider {
    term: Term,
    working: State,
    /// The revision at which the working copy was a clone of the applied state.
    shared_at: Revision,
    consensus: Arc<dyn Consensus>,
    knowledge: LeaderKnowledge,
    metrics: Arc<Metrics>,
    clock: LeaderClock,
    disk: DiskSpace,
    cluster_version: u32,
    secured: bool,
    in_flight: FuturesOrdered<BoxFuture<'static, (Batch, Result<Applied, Undecided>)>>,
    /// Commands of the entries in flight.
    commands_in_flight: usize,
    batching_delay: BatchingDelay,
    next_housekeeping: Instant,
}

impl Decider {
    async fn serve(&mut self, queue: &mut CommandQueue, stop: &CancellationToken) -> Result<(), Undecided> {
        if self.working.cluster().is_none() {
            let cluster_version = self.cluster_version;
            let create = Command::CreateCluster { cluster_id: Uuid::new_v4(), cluster_version };
            let secure = Command::Access(Box::new(AccessCommand::Secure { keep: Vec::new() }));
            self.decide_own([create].into_iter().chain(self.secured.then_some(secure))).await?;
        }
        loop {
            let must_renew = renewal::is_due(&self.working, self.shared_at);
            if must_renew && self.in_flight.is_empty() {
                self.renew();
                continue;
            }
            let may_propose = self.in_flight.len() < MAX_IN_FLIGHT && !must_renew;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some((batch, result)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    self.commands_in_flight -= batch.len();
                    let holds = batch.holds(&result);
                    if holds && let Some((commit, decision)) = batch.commit_time.zip(batch.decision_time) {
                        queue.record_timing(commit, decision);
                    }
                    let commit_time = batch.commit_time.unwrap_or_default();
                    let failure = (!holds).then(|| batch::failure(&result));
                    batch.respond(&result);
                    self.batching_delay.responded(Instant::now(), commit_time);
                    if let Some(why) = failure {
                        return Err(why);
                    }
                }
                // Before the queue, which may never be empty. This branch is rarely ready.
                () = sleep_until(self.next_housekeeping), if may_propose => {
                    if self.has_housekeeping() {
                        self.decide_own([const { Command::Housekeeping }; HOUSEKEEPING_ROUNDS]).await?;
                    }
                    // Scheduled from the end, so that slow housekeeping cannot starve commands.
                    self.next_housekeeping = Instant::now() + HOUSEKEEPING_INTERVAL;
                }
                commands = queue.take(self.commands_in_flight, MAX_BATCH, BATCH_BYTES), if may_propose => {
                    let Some(commands) = commands else { return Ok(()) };
                    if let Some(commands) = self.batching_delay.with(commands, Instant::now()) {
                        self.decide(commands).await?;
                    }
                }
                Some(()) = OptionFuture::from(self.batching_delay.due().map(sleep_until)), if may_propose => {
                    let reports = self.batching_delay.take();
                    self.decide(reports).await?;
                }
            }
        }
    }

    /// Waits for the entries in flight, so that those that commit get a true response. Batches behind a failed entry depend on
    /// it and fail too, even if they are confirmed.
    async fn drain(&mut self, mut sound: bool) {
        while let Some((batch, result)) = self.in_flight.next().await {
            sound = sound && batch.holds(&result);
            let void = || {
                Undecided(
                    "the response depends on an entry that was skipped or whose outcome is unknown".into(),
                )
            };
            batch.respond(&if sound { result } else { Err(void()) });
        }
    }

    /// Replaces the working copy with the applied state, which is equal while no entry is in flight. See [`renewal`].
    fn renew(&mut self) {
        self.shared_at = self.working.revision();
        let is_equal = |applied: &State| applied.history_digest() == self.working.history_digest();
        if let Some(applied) = self.consensus.applied().filter(is_equal) {
            discard(std::mem::replace(&mut self.working, applied));
        }
    }

    fn has_housekeeping(&self) -> bool {
        self.working.next_deadline().is_some_and(|time| time <= self.clock.now())
    }

    /// Decides commands of the leader itself, as long as they change something.
    async fn decide_own(&mut self, commands: impl IntoIterator<Item = Command>) -> Result<(), Undecided> {
        let mut draft = self.begin();
        let mut context = self.knowledge.decision_context();
        for command in commands {
            let before = draft.len();
            let request = Request { actor: Actor::Leader, id: None, command };
            match catch_unwind(AssertUnwindSafe(|| draft.decide(&request, &mut context))) {
                Ok(Ok(_)) => {}
                Ok(Err(rejection)) => warn!(%rejection, "an internal command was rejected"),
                // Every leader would hit the same panic, so keep serving callers without this command.
                Err(_) => {
                    error!("bug: the decider panicked during housekeeping; skipping it");
                    return Err(Undecided("the decider panicked on an internal command".into()));
                }
            }
            // The next check picks up whatever does not fit into the entry.
            if draft.len() == before || draft.is_full() {
                break;
            }
        }
        self.propose(draft, Batch::default()).await?;
        // Yield, because Raft may share this thread.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Starts an entry. The working copy is moved, because a clone would cause copy-on-write. [`Self::propose`] puts it
    /// back.
    fn begin(&mut self) -> Draft {
        Draft::new(std::mem::take(&mut self.working), self.clock.now())
    }

    /// Decides commands on the working copy, and proposes one entry, or several if they are large.
    async fn decide(&mut self, commands: Vec<Queued>) -> Result<(), Undecided> {
        self.metrics.batch_commands.observe(commands.len() as f64);
        let mut commands = commands.into_iter();
        loop {
            let begun = Instant::now();
            let mut draft = self.begin();
            let mut batch = Batch::default();
            let mut context = self.knowledge.decision_context();
            let low = self.disk.refusal();
            let mut paused = begun;
            let mut work = 0;
            while !draft.is_full()
                && let Some(queued) = commands.next()
            {
                if paused.elapsed() > LONGEST_STRETCH {
                    tokio::task::yield_now().await;
                    paused = Instant::now();
                }
                if queued.deadline <= begun || queued.reply.is_closed() {
                    queued.give_up("its deadline passed before it was decided");
                    continue;
                }
                if queued.term.is_some_and(|term| term != self.term) {
                    queued.give_up("it is based on observations from another leader term");
                    continue;
                }
                let before = draft.len();
                let span = spans::decide(&queued);
                let decided = catch_unwind(AssertUnwindSafe(|| match &low {
                    // A duplicate or a rejection needs no disk space, so only new work with events is refused.
                    Some(low) if queued.request.command.is_new_work() => {
                        draft.decide_without_events(&queued.request, &mut context).map_or_else(
                            || Err(Refusal::DiskLow(low.clone())),
                            |decision| decision.map_err(Refusal::Rejected),
                        )
                    }
                    _ => draft.decide(&queued.request, &mut context).map_err(Refusal::Rejected),
                }));
                let Ok(decision) = decided else {
                    return Err(panicked(queued, batch, commands));
                };
                if planted(Bug::RejectionBeforeCommit) && draft.len() == before {
                    let _ = queued.reply.send(Ok(decision));
                    continue;
                }
                if span.is_recording() {
                    batch.trace(spans::commit(&span, &queued, &decision));
                }
                work += queued.work;
                batch.push(queued.reply, decision);
            }
            self.metrics.decide_seconds.observe(begun.elapsed().as_secs_f64());
            batch.decision_time = begun.elapsed().checked_div(work as u32);
            let full = draft.is_full();
            self.propose(draft, batch).await?;
            // Deciding never yields, so let Raft and other tasks on this thread run now.
            tokio::task::yield_now().await;
            if !full {
                return Ok(());
            }
        }
    }

    async fn propose(&mut self, draft: Draft, mut batch: Batch) -> Result<(), Undecided> {
        let is_empty = draft.is_empty();
        let (entry, state) = draft.seal(self.term);
        self.working = state;
        if is_empty {
            if !batch.is_empty() {
                let confirmed = self.consensus.confirm(self.term);
                self.commands_in_flight += batch.len();
                // Queued after the entries in flight, on which these responses depend.
                self.in_flight.push_back(Box::pin(async move {
                    let result = confirmed.await.map(|()| Applied::Internal);
                    (batch, result)
                }));
            }
            return Ok(());
        }
        batch.expect_revision(self.working.revision());
        let outcome = match self.consensus.propose(self.term, EntryData::new(entry)).await {
            Ok(outcome) => outcome,
            Err(why) => {
                batch.respond(&Err(why.clone()));
                return Err(why);
            }
        };
        self.commands_in_flight += batch.len();
        let metrics = Arc::clone(&self.metrics);
        let proposed = Instant::now();
        self.in_flight.push_back(Box::pin(async move {
            let result = outcome.await;
            let commit_time = proposed.elapsed();
            batch.commit_time = Some(commit_time);
            metrics.commit_seconds.observe(commit_time.as_secs_f64());
            (batch, result)
        }));
        Ok(())
    }
}

/// Handles a panic, which leaves the working copy inconsistent. The rest of the batch must be decided again.
fn panicked(culprit: Queued, others: Batch, not_begun: impl Iterator<Item = Queued>) -> Undecided {
    // Do not log the command: its environment may hold secrets.
    let actor = &culprit.request.actor;
    let id = &culprit.request.id;
    error!(%actor, ?id, "bug: the decider panicked on a command; rejecting the command");
    let _ = culprit.reply.send(Ok(Err(Refusal::Panicked)));
    let void = Undecided("the decider panicked on another command".into());
    others.respond(&Err(void.clone()));
    not_begun.for_each(|queued| queued.give_up(&void.0));
    void
}
