//! The worker for one agent, session and leader term: its view of the agent, and its pending operations.

mod activity;
mod backlog;
mod create;
mod egress;
mod heartbeat;
mod layers;
mod pending;
mod pressure;
mod progress;
mod receiving;
mod sending;
mod steady;
mod summary;
mod turn;
mod unknown;
mod volume_checks;
mod volumes;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use sandkeeper_control_consensus::clock::LeaderClock;
use sandkeeper_control_consensus::raft::LeaderTerm;
use sandkeeper_control_consensus::replica::{Replica, View};
use sandkeeper_control_metrics::Metrics;
use sandkeeper_failpoints::{Bug, Mark, mark, planted};
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{
    AgentSpec, AgentStatus, Capabilities, Pressure, ReportedState, Sandbox, SandboxId, State, Term,
};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use self::activity::Activity;
use self::backlog::Backlog;
use self::create::has_volumes;
use self::layers::SentLayers;
use self::pending::Finished;
use self::progress::Progress;
use self::sending::SentSettings;
use self::steady::SteadySet;
use self::summary::Expectation;
use self::turn::Turn;
use self::unknown::Unknown;
pub use self::volume_checks::VolumeStores;
use self::volumes::VolumeSync;
use super::egress_plan::Planner;
use super::reconcile::{Actual, AgentView, Sent, SentKind, Step, reconcile};
use super::wire;
use crate::commands::Commands;
use crate::decider::LeaderKnowledge;
use crate::secrets::Secrets;
use crate::sessions::{CopyIndex, DirtyVolumes, Marked, Session, Turns, Unsent};

/// The most sandboxes for which the state is read in place, which blocks the state machine.
const MAX_IN_PLACE: usize = 64;

/// A worker's verdict on its agent.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Continue.
    Fine,
    /// The agent is rejected in its current form.
    Refused(String),
}

/// What a worker needs from the rest of the node.
pub struct WorkerContext {
    pub commands: Commands,
    pub metrics: Arc<Metrics>,
    /// The clock of the worker's term.
    pub clock: LeaderClock,
    pub knowledge: LeaderKnowledge,
    pub turns: Turns,
    /// How long an agent may be silent before it is lost.
    pub lost_after: Duration,
    /// How long an orphan may stay on an agent.
    pub orphan_grace: Duration,
    /// How often agents checkpoint attached volumes.
    pub checkpoint_interval: Duration,
    pub copies: CopyIndex,
    pub secrets: Secrets,
    pub stores: VolumeStores,
    pub unsent: Unsent,
}

/// When a command was sent, and how long its response may take.
struct Retry {
    sent: Instant,
    delay: Duration,
}

/// Reconciles one agent with the state, for one session and term.
pub struct Worker {
    term: Term,
    session: Arc<Session>,
    commands: Commands,
    metrics: Arc<Metrics>,
    clock: LeaderClock,
    secrets: Secrets,
    stores: VolumeStores,
    unsent: Unsent,
    /// The agent has the feature [`Capabilities::EGRESS_NAMES`].
    obeys_plans: bool,
    planner: Planner,
    /// A command that stores the authority with a new key is in flight.
    resealing: bool,
    /// An agent counts as alive if it was heard from within this time.
    alive: Duration,
    orphan_grace: Duration,
    /// The sequence number of the session's last command, in any term.
    sequence: u64,
    /// The sequence of the inventory request of this term, once the agent is registered.
    asked: Option<u64>,
    /// The parts of an incomplete inventory.
    parts: Vec<v1::SandboxReport>,
    /// Set while a summary is awaited.
    expectation: Option<Box<Expectation>>,
    /// `None` until a complete inventory has arrived.
    view: Option<AgentView>,
    /// The agent's sandboxes that need nothing. They are not in `view`, `settings` or `activity`.
    steady: SteadySet,
    backlog: Backlog,
    /// When each unsettled command becomes overdue.
    retries: BTreeMap<SandboxId, Retry>,
    settings: HashMap<SandboxId, SentSettings>,
    /// When each sandbox that the state does not know was first seen.
    orphans: BTreeMap<SandboxId, Instant>,
    knowledge: LeaderKnowledge,
    progress: Progress,
    activity: Activity,
    /// Their agent has not reported the wanted suspension or egress plan. It is sent again with the next heartbeat.
    unconfirmed: BTreeSet<SandboxId>,
    unknown: Unknown,
    /// `None` if the agent does not support volumes.
    volumes: Option<Box<VolumeSync>>,
    layers: Option<SentLayers>,
    /// A command has named a layer since the last plan. That layer may be discarded before any plan lists it.
    named_layer: bool,
    /// The sandboxes about which a report is in flight to the decider.
    reporting: BTreeSet<SandboxId>,
    /// Reconciled again when the outbox has capacity.
    wants_outbox: BTreeSet<SandboxId>,
    /// Reconciled again when reports have been decided.
    wants_report: BTreeSet<SandboxId>,
    /// Reconciled again on the next heartbeat: the decider did not accept their report, the time is not agreed, no
    /// heartbeat was acknowledged yet, or they are reported idle too soon after a resume.
    undecided: BTreeSet<SandboxId>,
    registering: bool,
    /// A cluster version and a recorded spec that are known to match the session, so they need no comparison.
    registered: Option<(u32, Arc<AgentSpec>)>,
    /// The pressure in the newest heartbeat.
    pressure: Option<Pressure>,
    /// A command that records the pressure is in flight.
    reporting_pressure: bool,
    /// The newest heartbeat received in this session; 0 if none.
    heartbeat: u64,
    /// The newest that was acknowledged.
    acknowledged: u64,
    /// A quorum confirmation for a heartbeat is in flight.
    confirming: bool,
    turns: Turns,
    turn: Turn,
    /// The agent has no view yet, and a caller waits for it or it has restarted.
    is_urgent: bool,
    /// Pending tasks. They are polled by [`Self::next_finished`].
    pending: FuturesUnordered<BoxFuture<'static, Finished>>,
}

impl Worker {
    pub fn new(term: Term, session: Arc<Session>, context: WorkerContext, sequence: u64) -> Self {
        let WorkerContext { commands, metrics, clock, knowledge, turns, lost_after, orphan_grace, .. } =
            context;
        let volumes = session.supports_volumes().then(|| {
            let subscription = context.copies.subscribe(Arc::clone(&session.dirty));
            Box::new(VolumeSync::new(context.checkpoint_interval, subscription))
        });
        Self {
            term,
            obeys_plans: session.spec.effective_capabilities().features.contains(Capabilities::EGRESS_NAMES),
            planner: Planner::new(context.secrets.clone()),
            resealing: false,
            session,
            commands,
            metrics,
            clock,
            secrets: context.secrets,
            stores: context.stores,
            unsent: context.unsent,
            alive: lost_after / 2,
            orphan_grace,
            sequence,
            asked: None,
            parts: Vec::new(),
            expectation: None,
            view: None,
            steady: SteadySet::default(),
            backlog: Backlog::default(),
            retries: BTreeMap::new(),
            settings: HashMap::new(),
            orphans: BTreeMap::new(),
            knowledge: knowledge.clone(),
            progress: Progress::new(knowledge),
            activity: Activity::default(),
            unconfirmed: BTreeSet::new(),
            unknown: Unknown::default(),
            volumes,
            layers: None,
            named_layer: false,
            reporting: BTreeSet::new(),
            wants_outbox: BTreeSet::new(),
            wants_report: BTreeSet::new(),
            undecided: BTreeSet::new(),
            registering: false,
            registered: None,
            pressure: None,
            reporting_pressure: false,
            heartbeat: 0,
            acknowledged: 0,
            confirming: false,
            turns,
            turn: Turn::None,
            is_urgent: false,
            pending: FuturesUnordered::new(),
        }
    }

    /// Whether this node still leads in the worker's term.
    pub fn leads(&self, leads: &watch::Receiver<Option<LeaderTerm>>) -> bool {
        *leads.borrow() == Some(LeaderTerm { term: self.term }) || planted(Bug::ApplierOnFollower)
    }

    /// Whether commands wait for capacity in the outbox.
    pub fn waits_for_outbox(&self) -> bool {
        !self.wants_outbox.is_empty() || self.plan_waits_for_outbox()
    }

    fn plan_waits_for_outbox(&self) -> bool {
        self.volumes.as_ref().is_some_and(|volumes| volumes.wants_outbox())
    }

    /// Runs `work`, which covers `sandboxes` sandboxes, on the newest state.
    fn with_state(&mut self, replica: &Replica, sandboxes: usize, work: impl FnOnce(&mut Self, &State)) {
        if sandboxes <= MAX_IN_PLACE && self.unknown.count() <= MAX_IN_PLACE {
            replica.look(|view| {
                if self.may_act_on(view) {
                    work(self, &view.state);
                }
            });
        } else if let Some(state) = self.own_state(replica) {
            work(self, &state);
        }
    }

    /// Whether no later leader has added to a state. That leader takes its own allocations for unsent, and may move them.
    /// The news of its election can reach this worker later than its entries.
    fn may_act_on(&self, view: &View) -> bool {
        view.applied.is_none_or(|id| id.committed_leader_id().term <= self.term)
            || planted(Bug::ApplierOnFollower)
    }

    /// The newest state, unless this worker [may not act on it](Self::may_act_on).
    fn own_state(&self, replica: &Replica) -> Option<State> {
        replica.look(|view| self.may_act_on(view).then(|| view.state.clone()))
    }

    /// Reconciles as many waiting sandboxes as the outbox has capacity for.
    pub fn resume_sending(&mut self, replica: &Replica) {
        if self.plan_waits_for_outbox() {
            self.sync_volumes_now(replica);
        }
        for _ in 0..self.session.outbox.capacity() {
            let Some(id) = self.wants_outbox.pop_first() else { return };
            self.with_state(replica, 1, |worker, state| worker.reconcile(state, [id]));
        }
    }

    /// The sequence number of the session's last command. The worker of a later term continues from it.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Ensures that this incarnation is registered and that this term has an inventory. Called on each heartbeat, when
    /// one is late, and when the agent's record may have changed.
    pub fn maintain(&mut self, replica: &Replica) {
        let may_be_late =
            self.retries.len() + self.orphans.len() + self.undecided.len() + self.unconfirmed.len();
        let may_ask = self.asked.is_none() && matches!(self.turn, Turn::Has { .. });
        self.with_state(replica, if may_ask { usize::MAX } else { may_be_late }, Self::maintain_in);
        if self.volumes.as_ref().is_some_and(|volumes| volumes.is_review_due()) {
            self.sync_volumes_now(replica);
        }
    }

    fn maintain_in(&mut self, state: &State) {
        self.end_long_turn();
        if !self.is_registered(state) {
            // Reports from before the agent was lost are stale.
            self.asked = None;
            self.expectation = None;
            if self.view.is_some() {
                self.view = None;
                self.steady = SteadySet::default();
                self.settings = HashMap::new();
                self.backlog.clear();
                self.forget_unknown();
                self.volumes.iter_mut().for_each(|volumes| volumes.reset());
            }
            // A restarted agent has forgotten some terms of its sandboxes, such as their secrets.
            self.is_urgent |= state.agent(&self.session.spec.agent_id).is_some_and(|agent| {
                agent.status == AgentStatus::Ready && agent.spec.incarnation != self.session.spec.incarnation
            });
            // A hello does not prove that the agent receives responses. Its first heartbeat does.
            if self.heartbeat > 0 && self.is_agent_alive() && !self.registering {
                self.register();
            }
            return;
        }
        let record = state.agent(&self.session.spec.agent_id);
        self.registered = record.map(|record| (state.cluster_version(), Arc::clone(&record.spec)));
        self.acknowledge(state);
        self.report_pressure(state);
        self.reseal_authority(state);
        // No command precedes the inventory, so this holds back every create that is being moved.
        let is_moving = || self.unsent.is_moving(self.term, &self.session.spec.agent_id);
        if self.asked.is_none() && self.is_agent_alive() && !is_moving() {
            let has_turn = self.request_turn(state);
            if has_turn {
                self.ask_for_sandboxes(state);
            }
        }
        self.retry(state);
        self.plan_layers(state);
    }

    fn is_agent_alive(&self) -> bool {
        self.session.last_heard().elapsed() < self.alive
    }

    /// Whether the state has the agent as it is now. It is registered again if its devices have changed, or if it lacks fields
    /// after a cluster upgrade.
    fn is_registered(&self, state: &State) -> bool {
        let Some(record) = state.agent(&self.session.spec.agent_id) else { return false };
        let version = state.cluster_version();
        let is_known =
            matches!(&self.registered, Some((at, spec)) if *at == version && Arc::ptr_eq(spec, &record.spec));
        record.status == AgentStatus::Ready
            && (is_known || *record.spec == *self.session.current_spec().as_recorded(version))
    }

    /// Reconciles the marked items.
    pub fn reconcile_marked(&mut self, marked: Marked, replica: &Replica) {
        if self.view.is_none() {
            return self.note_early_marks(marked, replica);
        }
        if marked.all {
            let Some(state) = self.own_state(replica) else { return };
            self.maintain_in(&state);
            self.reconcile_all(&state);
            return;
        }
        if !marked.volumes.is_empty() {
            self.mark_volumes(marked.volumes);
            self.sync_volumes_now(replica);
        }
        let ids = marked.sandboxes;
        if !ids.is_empty() {
            self.with_state(replica, ids.len(), |worker, state| worker.reconcile(state, ids));
        }
    }

    /// Handles marks that come before the inventory.
    fn note_early_marks(&mut self, marked: Marked, replica: &Replica) {
        let names_work = !marked.sandboxes.is_empty()
            || matches!(&marked.volumes, DirtyVolumes::Only(ids) if !ids.is_empty());
        // The marks of a lost agent are those of its own loss.
        let is_ready = |state: &State| {
            state.agent(&self.session.spec.agent_id).is_some_and(|agent| agent.status == AgentStatus::Ready)
        };
        if names_work && !self.is_urgent && self.asked.is_none() && replica.look(|view| is_ready(&view.state))
        {
            mark(Mark::AgentWentFirst);
            self.is_urgent = true;
        }
        if let Some(expectation) = &mut self.expectation {
            expectation.mark(marked);
        }
        self.maintain(replica);
    }

    fn reconcile_all(&mut self, state: &State) {
        let Some(view) = &self.view else { return };
        let agent = &self.session.spec.agent_id;
        let mut ids: BTreeSet<_> = state.held_by(agent).map(|(sandbox, _)| sandbox.id.clone()).collect();
        ids.extend(view.actual.keys().cloned());
        ids.extend(view.strangers.keys().cloned());
        ids.extend(view.sent.keys().cloned());
        ids.extend(self.settings.keys().cloned());
        ids.extend(self.steady.ids().cloned());
        self.reconcile_in_bulk(state, ids);
    }

    fn reconcile(&mut self, state: &State, ids: impl IntoIterator<Item = SandboxId>) {
        // No command is sent before the registration of this incarnation has committed.
        if !self.is_registered(state) {
            return;
        }
        for id in ids {
            if self.is_still_steady(state, &id) {
                continue;
            }
            self.expand(&id);
            let Some(view) = &self.view else { return };
            let mut steps = reconcile(state, &self.session.spec.agent_id, view, &id);
            if self.backlog.holds_back(state, &id, &steps) {
                steps.clear();
            }
            if steps.is_empty() {
                self.settle(state, &id);
            }
            for step in steps {
                self.take_step(state, &id, step);
            }
            self.note_unknown(state, &id);
            // A sandbox that has run changes the assignments of its volumes, without an event about them.
            if self.volumes.as_ref().is_some_and(|volumes| volumes.has_volumes())
                && let Some(sandbox) = state.sandbox(&id).filter(|sandbox| has_volumes(sandbox))
            {
                self.sync_volumes_of(state, sandbox);
            }
        }
        self.publish_unknown();
    }

    fn take_step(&mut self, state: &State, id: &SandboxId, step: Step) {
        match step {
            Step::Create(generation) => self.create(state, id, generation),
            Step::Terminate(generation) => {
                let terminate = wire::terminate_command(id, state.sandbox(id), generation);
                let grace = state.sandbox(id).and_then(|sandbox| sandbox.status.termination_grace);
                self.command(id, generation, SentKind::Terminate { grace }, Body::Terminate(terminate));
            }
            Step::Adopt(generation) => {
                let adopt = v1::AdoptCommand { sandbox_id: id.to_string(), generation };
                self.command(id, generation, SentKind::Adopt, Body::Adopt(adopt));
            }
            Step::Report(generation, ReportedState::Saved(memory)) => {
                self.report(id, generation, ReportedState::Saved(self.secrets.seal_memory(memory)));
            }
            Step::Report(generation, reported) => self.report(id, generation, reported),
            Step::Orphan(generation) => {
                let since = *self.orphans.entry(id.clone()).or_insert_with(Instant::now);
                if since.elapsed() >= self.orphan_grace {
                    warn!(agent = %self.session.spec.agent_id, %id, "removing an orphaned sandbox");
                    self.take_step(state, id, Step::Terminate(generation));
                }
            }
        }
    }

    /// Handles a sandbox that needs no step: drops obsolete bookkeeping, and sends changed settings.
    fn settle(&mut self, state: &State, id: &SandboxId) {
        let agent = &self.session.spec.agent_id;
        let Some(view) = &mut self.view else { return };
        let held = |sandbox: &&Sandbox| sandbox.status.held.iter().any(|held| held.agent == *agent);
        let held = state.sandbox(id).filter(held);
        // A completed create needs no retry.
        let done =
            |sent: &Sent| !matches!(sent.what, SentKind::Terminate { .. }) && sent.sequence <= view.processed;
        if view.actual.contains_key(id) && view.sent.get(id).is_some_and(done) {
            view.sent.remove(id);
            self.retries.remove(id);
        }
        match (held, view.actual.get(id)) {
            (None, None) => {
                view.sent.remove(id);
                self.retries.remove(id);
                self.settings.remove(id);
                self.orphans.remove(id);
            }
            // After a restore, an agent may have newer settings than the backup.
            (Some(sandbox), Some((generation, actual @ (Actual::Creating | Actual::Running { .. }))))
                if *generation == sandbox.status.generation && !state.is_held_back(sandbox) =>
            {
                let generation = *generation;
                let runs = *actual != Actual::Creating;
                let egress = self.wanted_egress(state, sandbox);
                self.send_update(state, sandbox, self.wanted_settings(sandbox, generation, egress));
                if runs && !(self.activity.has_terms(sandbox) && self.has_egress(sandbox, egress)) {
                    self.unconfirmed.insert(id.clone());
                } else {
                    self.unconfirmed.remove(id);
                }
                if let Some(reason) = self.activity.save_error(sandbox) {
                    self.report(id, generation, ReportedState::SaveFailed { reason });
                }
                if let Some(reason) = self.activity.not_ready(sandbox) {
                    self.report(id, generation, ReportedState::NotReady { reason });
                }
                if runs && self.activity.is_idle(sandbox) {
                    if sandbox.is_recently_resumed(self.clock.now()) {
                        self.undecided.insert(id.clone());
                    } else {
                        self.report(id, generation, ReportedState::Idle);
                    }
                }
                self.compact(state, sandbox);
            }
            (Some(sandbox), Some((generation, Actual::Stopping))) if !state.is_held_back(sandbox) => {
                let generation = *generation;
                self.update_stopping(state, sandbox, generation);
            }
            _ => {}
        }
    }

    /// Reconciles overdue commands and orphans again.
    fn retry(&mut self, state: &State) {
        let now = Instant::now();
        let overdue = self.retries.iter().filter(|(_, retry)| now >= retry.sent + retry.delay);
        let mut again: BTreeSet<_> = overdue.map(|(id, _)| id.clone()).collect();
        if let Some(view) = &mut self.view {
            for id in &again {
                if let Some(sent) = view.sent.get_mut(id) {
                    sent.overdue = true;
                }
            }
        }
        again.extend(self.orphans.keys().cloned());
        // Without a record of what was sent, their settings are sent again.
        for id in &self.unconfirmed {
            self.settings.remove(id);
        }
        again.append(&mut self.unconfirmed);
        again.append(&mut self.undecided);
        self.reconcile(state, again);
    }
}
