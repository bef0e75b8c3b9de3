//! The decider: the one task, on the leader, that turns commands into entries.
//!
//! It lives for one term, and starts after an entry of that term has been applied here. Group commit: it takes all
//! commands that wait (bounded; but see [`batching_delay`]), decides them one after another on a working copy of the state, proposes one entry,
//! and while that commits decides the next batch on the copy. What it answers rests on entries that have been applied:
//!
//! - A command that made events is answered when its entry has been applied.
//! - A command that made none (a refusal, a duplicate, a no-op) is answered when every entry that the working copy
//!   rested on has been applied, and the leadership was confirmed by a quorum after the decision: by the entry of its own
//!   batch, or by a read index. A deposed leader tells nobody "already exists".
//!
//! When an entry is skipped or its fate unknown, the working copy is worthless: the decider ends, and everything that
//! rested on it is answered with [`Undecided`]; the caller's side tries again with the same request id.

mod batch;
mod batching_delay;
mod images;
mod knowledge;
mod queue;
mod reporter;
mod shares;
mod spans;
mod store_health;
mod supervisor;
#[cfg(test)]
mod tests;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesOrdered, StreamExt};
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{
    AccessCommand, Actor, Command, Draft, Outcome, Rejection, Request, State, Term,
};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use uuid::Uuid;

use crate::clock::{Clocks, LeaderClock};
use crate::metrics::Metrics;
use crate::raft_types::{Applied, EntryData};
use crate::storage::space::{DiskSpace, LowDisks};
use batch::Batch;
use batching_delay::BatchingDelay;
pub use knowledge::LeaderKnowledge;
pub use queue::{
    CommandQueue, Full, MAX_QUEUED_BYTES, MAX_QUEUED_COMMANDS, MAX_QUEUED_NEW_WORK, QueueSender, Queued,
    queue,
};
pub use reporter::ReporterId;
pub use supervisor::supervise;
#[doc(hidden)]
pub use {DeciderContext as Surroundings, ReporterId as Teller};

/// Entries on their way at once. Two keep disk and CPU busy at the same time; more help only when the network is far
/// slower than the disk, and make each failure more expensive. See also [`Decider::worth`].
const MAX_IN_FLIGHT: usize = 4;

/// The most commands of one entry: some milliseconds of deciding, so that no answer waits long for the others.
const MAX_BATCH: usize = 2_048;

/// For so long it is decided without a pause. Raft may have no other thread, and its heartbeats must not wait.
const LONGEST_STRETCH: Duration = Duration::from_millis(5);

/// The most bytes of commands that are taken at once: about an entry's worth.
const BATCH_BYTES: usize = 256 * 1024;

/// How often expiry and other work of time is looked at, at most.
const HOUSEKEEPING: Duration = Duration::from_millis(200);

/// How often one look may be repeated at once while there is more to do (each forgets up to 1,000 requests).
const HOUSEKEEPING_ROUNDS: usize = 4;

/// What those are told who come too late.
const ENDING: &str = "the decider of this node is stopping";

/// The command was not decided, or its fate is not known. It may be sent again with the same request id.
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
    /// It made the decider panic. Whoever sent it must not send it to the next leader.
    Panicked,
}

/// What becomes of a command.
pub type Answer = Result<Result<Outcome, Refusal>, Undecided>;

/// The fate of a proposed entry.
pub type Fate = BoxFuture<'static, Result<Applied, Undecided>>;

/// What the decider needs of Raft.
pub trait Consensus: Send + Sync + 'static {
    /// Appends an entry as the leader of `term`. The outer future ends when it is in line, in the order of the calls;
    /// the inner when it was applied, or its fate can't be known.
    fn propose(&self, term: Term, entry: EntryData) -> BoxFuture<'_, Result<Fate, Undecided>>;

    /// Ends well if this node is still the leader of `term` by the word of a quorum asked after this call.
    fn confirm(&self, term: Term) -> BoxFuture<'static, Result<(), Undecided>>;
}

/// What a decider needs besides the state and consensus.
#[derive(Clone)]
pub struct DeciderContext {
    /// What placement may use beyond the state.
    pub knowledge: LeaderKnowledge,
    /// Counted here: batches, and how long they take.
    pub metrics: Arc<Metrics>,
    /// The time of each term.
    pub clocks: Clocks,
    /// The disk space that decides whether new work is accepted.
    pub disk: DiskSpace,
    /// The version of a cluster that begins here.
    pub cluster_version: u32,
    /// Whether a cluster that begins here is secured.
    pub secured: bool,
}

/// Runs the decider of one term, until it is cancelled or something that it rests on fails. Commands that are left in
/// the queue stay there.
pub async fn run(
    term: Term,
    state: State,
    queue: &mut CommandQueue,
    consensus: Arc<dyn Consensus>,
    context: DeciderContext,
    stop: CancellationToken,
) {
    info!(term, revision = state.revision(), "this node is the leader; starting the decider");
    let clock = context.clocks.of(term, state.last_time());
    let mut decider = Decider {
        term,
        working: state,
        consensus,
        knowledge: context.knowledge,
        metrics: context.metrics,
        clock,
        disk: context.disk,
        cluster_version: context.cluster_version,
        secured: context.secured,
        in_flight: FuturesOrdered::new(),
        unanswered: 0,
        batching_delay: BatchingDelay::default(),
        // Not at once: if it makes every decider end, callers are served between.
        next_housekeeping: Instant::now() + HOUSEKEEPING,
    };
    let ended = decider.serve(queue, &stop).await;
    for report in decider.batching_delay.take() {
        report.give_up(ENDING);
    }
    // Whoever comes meanwhile is not kept waiting for the fate of others: it may be long until that is known.
    tokio::select! {
        () = decider.drain(ended.is_ok()) => {}
        () = queue.refuse_all(ENDING) => {}
    }
    match ended {
        Ok(()) => info!(term, "decider stopped"),
        Err(why) => warn!(term, %why, "decider stopped; discarding its working copy"),
    }
}

struct Decider {
    term: Term,
    working: State,
    consensus: Arc<dyn Consensus>,
    knowledge: LeaderKnowledge,
    metrics: Arc<Metrics>,
    clock: LeaderClock,
    disk: DiskSpace,
    cluster_version: u32,
    secured: bool,
    in_flight: FuturesOrdered<BoxFuture<'static, (Batch, Result<Applied, Undecided>)>>,
    /// Commands of the entries in flight.
    unanswered: usize,
    batching_delay: BatchingDelay,
    next_housekeeping: Instant,
}

impl Decider {
    /// How many commands the next entry is worth. Each costs every node much the same, whatever is in it: so another one is made beside
    /// those in flight only for as much as all of them carry. What waits until then goes with the next one, as soon as they are through.
    fn worth(&self) -> usize {
        self.unanswered.max(1)
    }

    async fn serve(&mut self, queue: &mut CommandQueue, stop: &CancellationToken) -> Result<(), Undecided> {
        if self.working.cluster().is_none() {
            let cluster_version = self.cluster_version;
            let create = Command::CreateCluster { cluster_id: Uuid::new_v4(), cluster_version };
            let secure = Command::Access(Box::new(AccessCommand::Secure { keep: Vec::new() }));
            self.decide_own([create].into_iter().chain(self.secured.then_some(secure))).await?;
        }
        loop {
            let (may_propose, worth) = (self.in_flight.len() < MAX_IN_FLIGHT, self.worth());
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some((batch, fate)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    self.unanswered -= batch.len();
                    let good = batch.holds(&fate);
                    batch.answer(fate);
                    self.batching_delay.answered(Instant::now());
                    if !good {
                        return Err(Undecided("an entry was skipped or its outcome is unknown".into()));
                    }
                }
                // Before the queue, which may never be empty; it comes once in a while only.
                () = sleep_until(self.next_housekeeping), if may_propose => {
                    if self.has_housekeeping() {
                        self.decide_own([const { Command::Housekeeping }; HOUSEKEEPING_ROUNDS]).await?;
                    }
                    // Afterwards: however long it takes, others have their time too.
                    self.next_housekeeping = Instant::now() + HOUSEKEEPING;
                }
                commands = queue.take(worth, MAX_BATCH, BATCH_BYTES), if may_propose => {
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
        while let Some((batch, fate)) = self.in_flight.next().await {
            sound = sound && batch.holds(&fate);
            let void = || {
                Undecided(
                    "the response depends on an entry that was skipped or whose outcome is unknown".into(),
                )
            };
            batch.answer(if sound { fate } else { Err(void()) });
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
                // Each leader would meet it in turn: better that what callers ask for goes on without it.
                Err(_) => {
                    error!("bug: the decider panicked during housekeeping; skipping it");
                    return Err(Undecided("the decider panicked on an internal command".into()));
                }
            }
            // What is left when the entry is full is found again at the next look.
            if draft.len() == before || draft.is_full() {
                break;
            }
        }
        self.propose(draft, Batch::default()).await?;
        // As after all deciding: Raft may have no other thread.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Begins an entry on the working copy, which is moved and not copied: what two copies share is copied when it changes.
    /// [`Self::propose`] puts it back.
    fn begin(&mut self) -> Draft {
        Draft::new(std::mem::take(&mut self.working), self.clock.now())
    }

    /// Decides commands on the working copy, and proposes what comes of them: one entry, or several if they are large.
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
                let (before, span) = (draft.len(), spans::decide(&queued));
                let decided = catch_unwind(AssertUnwindSafe(|| match &low {
                    Some(low) if queued.request.command.is_new_work() => draft
                        .decide_without_events(&queued.request, &mut context)
                        .map_or_else(|| Err(Refusal::DiskLow(low.clone())), as_answer),
                    _ => as_answer(draft.decide(&queued.request, &mut context)),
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
                batch.push(queued.reply, decision);
            }
            self.metrics.decide_seconds.observe(begun.elapsed().as_secs_f64());
            let full = draft.is_full();
            self.propose(draft, batch).await?;
            // Deciding is work without a pause: others on this thread, Raft among them, come first now.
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
                self.unanswered += batch.len();
                // In order behind the entries in flight: those are what these answers rest on.
                self.in_flight.push_back(Box::pin(async move {
                    let fate = confirmed.await.map(|()| Applied::Internal);
                    (batch, fate)
                }));
            }
            return Ok(());
        }
        batch.expects(self.working.revision());
        let fate = match self.consensus.propose(self.term, EntryData::new(entry)).await {
            Ok(fate) => fate,
            Err(why) => {
                batch.answer(Err(why.clone()));
                return Err(why);
            }
        };
        self.unanswered += batch.len();
        let (metrics, proposed) = (Arc::clone(&self.metrics), Instant::now());
        self.in_flight.push_back(Box::pin(async move {
            let fate = fate.await;
            metrics.commit_seconds.observe(proposed.elapsed().as_secs_f64());
            (batch, fate)
        }));
        Ok(())
    }
}

/// A command made the decider panic, which left the working copy half changed: all others of its batch are to be decided anew.
fn panicked(culprit: Queued, others: Batch, not_begun: impl Iterator<Item = Queued>) -> Undecided {
    // Not the command itself: its environment may hold secrets.
    let (actor, id) = (&culprit.request.actor, &culprit.request.id);
    error!(%actor, ?id, "bug: the decider panicked on a command; rejecting the command");
    let _ = culprit.reply.send(Ok(Err(Refusal::Panicked)));
    let void = Undecided("the decider panicked on another command".into());
    others.answer(Err(void.clone()));
    not_begun.for_each(|queued| queued.give_up(&void.0));
    void
}

fn as_answer(decision: Result<Outcome, Rejection>) -> Result<Outcome, Refusal> {
    decision.map_err(Refusal::Rejected)
}
