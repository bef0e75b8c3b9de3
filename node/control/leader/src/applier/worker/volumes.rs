//! Keeps an agent's volume plan current, and hands its offers and salvage steps to the decider.
//!
//! An event or a partial inventory marks its volumes, and only those are planned and sent again. The order for a copy can
//! also depend on other volumes and on snapshots, so a *review* of the whole plan follows within a few seconds.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{
    Actor, Command, Request, Revision, Sandbox, State, VOLUMES_SINCE, VolumeCommand, VolumeId,
};
use sandkeeper_store::Error;
use tokio::time::Instant;
use tracing::{debug, warn};
use uuid::Uuid;

use super::pending::Finished;
use super::sending::{MAX_RETRY, REPORT_DEADLINE, RETRY};
use super::{Worker, volume_checks};
use crate::applier::volumes::{Inventory, Plan, all_volumes, plan, proposals};
use crate::sessions::{CopySubscription, DirtyVolumes};

/// The most volume commands of one agent that are in flight to the decider.
const MAX_PROPOSALS: usize = 64;
/// The delay before repeating a command that was decided without effect, for example at the limit of snapshots.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// The time from planning some volumes to the review of all.
const REVIEW_AFTER: Duration = Duration::from_secs(5);

/// The volume state of a worker whose agent supports volumes.
pub(super) struct VolumeSync {
    checkpoint_interval: Duration,
    inventory: Inventory,
    subscription: CopySubscription,
    sent: Option<SentPlan>,
    /// The agent has sent a complete inventory, and accepts partial plans.
    is_incremental: bool,
    dirty: DirtyVolumes,
    /// The volumes with a copy from which a command follows. They are part of every pass.
    salvaging: BTreeSet<VolumeId>,
    /// The revision of the last review. `None` if the inventory or the proposals have changed since.
    reviewed_at: Option<Revision>,
    next_review: Option<Instant>,
    /// The plan did not fit into the outbox.
    wants_outbox: bool,
    /// The last command about each volume or copy, for as long as it follows from the inventory.
    proposed: HashMap<Uuid, Proposal>,
    in_flight: usize,
    /// When a plan or a command must be repeated.
    next_retry: Option<Instant>,
}

struct SentPlan {
    plan: Plan,
    sequence: u64,
    /// The newest sequence that the agent has acknowledged since the last complete plan.
    acknowledged: u64,
    /// `None` once the agent has acknowledged it.
    resend: Option<Resend>,
}

/// When to send a plan again, and the delay that led to that time.
#[derive(Clone, Copy)]
struct Resend {
    at: Instant,
    delay: Duration,
}

struct Proposal {
    command: VolumeCommand,
    /// `None` while the command is in flight.
    repeat_at: Option<Instant>,
}

impl VolumeSync {
    pub(super) fn new(checkpoint_interval: Duration, subscription: CopySubscription) -> Self {
        Self {
            checkpoint_interval,
            inventory: Inventory::default(),
            subscription,
            sent: None,
            is_incremental: false,
            dirty: DirtyVolumes::All,
            salvaging: BTreeSet::new(),
            reviewed_at: None,
            next_review: None,
            wants_outbox: false,
            proposed: HashMap::new(),
            in_flight: 0,
            next_retry: None,
        }
    }

    /// Forgets the plan and the inventory, when the agent must register again.
    pub(super) fn reset(&mut self) {
        self.inventory = Inventory::default();
        self.subscription.set(&BTreeSet::new());
        self.sent = None;
        self.reviewed_at = None;
        self.next_review = None;
        self.next_retry = None;
        self.dirty = DirtyVolumes::All;
        self.is_incremental = false;
        self.wants_outbox = false;
    }

    pub(super) fn wants_outbox(&self) -> bool {
        self.wants_outbox
    }

    /// Whether the last plan has a volume.
    pub(super) fn has_volumes(&self) -> bool {
        self.sent.as_ref().is_some_and(|sent| sent.plan.volume_count() > 0)
    }

    pub(super) fn is_review_due(&self) -> bool {
        self.next_retry.into_iter().chain(self.next_review).any(|at| at <= Instant::now())
    }

    /// About how many records the next pass reads. Any copy may be the source of a repair.
    fn size(&self, has_damage: bool) -> usize {
        match &self.dirty {
            DirtyVolumes::Only(ids) if self.is_incremental && !has_damage && !self.is_review_due() => {
                ids.len() + self.salvaging.len() + self.inventory.offers.len()
            }
            _ => self.inventory.copies.len() + self.sent.as_ref().map_or(0, |sent| sent.plan.volume_count()),
        }
    }

    fn schedule_retry(&mut self) {
        let resend = self.sent.as_ref().and_then(|sent| sent.resend).map(|resend| resend.at);
        self.next_retry =
            self.proposed.values().filter_map(|proposal| proposal.repeat_at).chain(resend).min();
    }
}

impl Worker {
    /// Adds volumes to the next pass of [`Self::sync_volumes`].
    pub(super) fn mark_volumes(&mut self, dirty: DirtyVolumes) {
        if let Some(volumes) = &mut self.volumes {
            volumes.dirty.add(dirty);
        }
    }

    /// Runs [`Self::sync_volumes`] for a sandbox's volumes, whose events may not have been dispatched yet.
    pub(super) fn sync_volumes_of(&mut self, state: &State, sandbox: &Sandbox) -> bool {
        let mounts = sandbox.spec.template.mounts().iter();
        self.mark_volumes(DirtyVolumes::Only(mounts.map(|mount| mount.volume).collect()));
        self.sync_volumes(state)
    }

    /// Runs [`Self::sync_volumes`] on the newest state.
    pub(super) fn sync_volumes_now(&mut self, replica: &Replica) {
        let Some(volumes) = &self.volumes else { return };
        let size = volumes.size(replica.look(|view| view.state.damaged_count() > 0));
        self.with_state(replica, size, |worker, state| {
            worker.sync_volumes(state);
        });
    }

    /// Sends the plan if it has changed or is overdue, and proposes what follows from the inventory. Returns whether
    /// the agent has been sent what this state plans for the marked volumes.
    pub(super) fn sync_volumes(&mut self, state: &State) -> bool {
        // It is taken out, so that the methods below can borrow it and the worker at once.
        let Some(mut volumes) = self.volumes.take() else { return false };
        if self.view.is_none() || state.cluster_version() < VOLUMES_SINCE || !self.is_registered(state) {
            volumes.reset();
        } else if volumes.reviewed_at == Some(state.revision()) && !volumes.is_review_due() {
            volumes.dirty = DirtyVolumes::default();
        } else {
            let ids =
                self.send_changes(&mut volumes, state).unwrap_or_else(|| self.review(&mut volumes, state));
            self.propose(&mut volumes, state, ids);
            volumes.schedule_retry();
        }
        let is_sent = volumes.dirty.is_empty();
        self.volumes = Some(volumes);
        is_sent
    }

    /// Plans the marked volumes, and returns them. `None` if a partial plan will not do, or the outbox is full.
    fn send_changes(&mut self, volumes: &mut VolumeSync, state: &State) -> Option<BTreeSet<VolumeId>> {
        let DirtyVolumes::Only(mut ids) = std::mem::take(&mut volumes.dirty) else { return None };
        if !volumes.is_incremental || volumes.is_review_due() {
            return None;
        }
        ids.append(&mut volumes.salvaging);
        let sent = volumes.sent.as_mut()?;
        let now = Instant::now();
        let plan =
            plan(state, &self.session.spec.agent_id, &volumes.inventory, &ids, volumes.checkpoint_interval);
        let changed = plan.changes_from(&sent.plan, &ids)?;
        if !changed.is_empty() {
            sent.sequence = self.send(Body::VolumePlan(plan.partial(&changed, sent.sequence)))?;
            sent.resend.get_or_insert(Resend { at: now + RETRY, delay: RETRY });
            sent.plan.update(plan, &changed);
        }
        volumes.next_review.get_or_insert(now + REVIEW_AFTER);
        Some(ids)
    }

    /// Plans all volumes, and returns them.
    fn review(&mut self, volumes: &mut VolumeSync, state: &State) -> BTreeSet<VolumeId> {
        let agent = &self.session.spec.agent_id;
        let ids = all_volumes(state, agent, &volumes.inventory);
        let plan = plan(state, agent, &volumes.inventory, &ids, volumes.checkpoint_interval);
        volumes.wants_outbox = !self.send_plan(volumes, plan);
        if volumes.wants_outbox {
            volumes.dirty = DirtyVolumes::All;
        }
        volumes.reviewed_at = (!volumes.wants_outbox).then(|| state.revision());
        volumes.next_review = None;
        ids
    }

    /// Returns false if the outbox is full.
    fn send_plan(&mut self, volumes: &mut VolumeSync, plan: Plan) -> bool {
        let now = Instant::now();
        let delay = match volumes.sent.as_ref().filter(|sent| sent.plan == plan).map(|sent| sent.resend) {
            None => RETRY,
            Some(Some(Resend { at, delay })) if at <= now => (delay * 2).min(MAX_RETRY),
            Some(_) => return true,
        };
        let Some(sequence) = self.send(Body::VolumePlan(plan.complete())) else { return false };
        volumes.sent = Some(SentPlan {
            plan,
            sequence,
            acknowledged: 0,
            resend: Some(Resend { at: now + delay, delay }),
        });
        true
    }

    /// Submits the commands that follow from the inventory, except those that were submitted recently.
    fn propose(&self, volumes: &mut VolumeSync, state: &State, mut ids: BTreeSet<VolumeId>) {
        let agent = &self.session.spec.agent_id;
        let now = Instant::now();
        let wanted: HashMap<_, _> = proposals(state, agent, &volumes.inventory, &ids).into_iter().collect();
        ids.retain(|id| {
            volumes.inventory.copies_of(*id).any(|reported| wanted.contains_key(&reported.copy.id))
        });
        volumes.salvaging = ids;
        // A decided command is forgotten once it is due again, or no longer follows from the inventory.
        volumes.proposed.retain(|id, known| {
            known.repeat_at.is_none_or(|at| now < at && wanted.get(id) == Some(&known.command))
        });
        for (id, command) in wanted {
            if volumes.in_flight >= MAX_PROPOSALS || volumes.proposed.contains_key(&id) {
                continue;
            }
            volumes.in_flight += 1;
            volumes.proposed.insert(id, Proposal { command: command.clone(), repeat_at: None });
            let actor = match command {
                VolumeCommand::StartSalvage { .. } => Actor::Leader,
                _ => Actor::Agent(agent.clone()),
            };
            let checked_in = volume_checks::is_due(state, &command).then(|| Box::new(state.clone()));
            let commands = self.commands.clone();
            let stores = self.stores.clone();
            let term = self.term;
            self.begin_task(async move {
                if let Some(state) = checked_in
                    && let Err(error) = Box::pin(volume_checks::check(&stores, &state, &command)).await
                {
                    mark(Mark::VolumeReportRejected);
                    warn!(?actor, %id, %error, "cannot accept an agent's report about a volume");
                    return Finished::Proposed(id, !matches!(error, Error::Unavailable { .. }));
                }
                let request = Request { actor, id: None, command: Command::Volume(Box::new(command)) };
                let now = Instant::now();
                let decided = commands.submit_in_term(term, request, now + REPORT_DEADLINE).await;
                if let Err(error) = &decided {
                    debug!(%id, %error, "volume command not decided; retrying");
                }
                Finished::Proposed(id, decided.is_ok())
            });
        }
    }

    /// Records that the command about this volume or copy is no longer in flight.
    pub(super) fn proposed(&mut self, id: Uuid, decided: bool) {
        let Some(volumes) = &mut self.volumes else { return };
        volumes.in_flight -= 1;
        volumes.reviewed_at = None;
        if let Some(proposal) = volumes.proposed.get_mut(&id) {
            proposal.repeat_at = Some(Instant::now() + if decided { REPEAT_AFTER } else { RETRY });
        }
    }

    pub(super) fn hear_volume_inventory(&mut self, wire: v1::VolumeInventory, replica: &Replica) {
        let size = wire.copies.len() + wire.offers.len();
        let Some(volumes) = &mut self.volumes else { return };
        let Some(sent) = &mut volumes.sent else { return };
        if wire.plan_sequence >= sent.sequence {
            sent.resend = None;
        } else if let Some(Resend { at, delay }) =
            sent.resend.as_mut().filter(|_| wire.plan_sequence > sent.acknowledged)
        {
            // The agent keeps up, although a newer plan is on its way.
            *at = Instant::now() + *delay;
        }
        sent.acknowledged = wire.plan_sequence;
        volumes.schedule_retry();
        if wire.changed.is_none() {
            volumes.is_incremental = wire.accepts_partial_plans;
        } else if !volumes.is_incremental {
            // It continues an inventory from before the reset. The response to the complete plan follows.
            return;
        }
        self.with_state(replica, size, |worker, state| {
            let Some(volumes) = &mut worker.volumes else { return };
            let agent = &worker.session.spec.agent_id;
            let inventory = Inventory::decode(wire, agent, state);
            if let Some(problem) = &inventory.problem
                && inventory.problem != volumes.inventory.problem
            {
                warn!(%agent, %problem, "ignoring part of an agent's volume inventory");
            }
            volumes.reviewed_at = None;
            if let Some(changed) = volumes.inventory.update(inventory) {
                for id in &changed {
                    volumes.subscription.set_one(*id, volumes.inventory.copies_of(*id).next().is_some());
                }
                volumes.dirty.add(DirtyVolumes::Only(changed));
            } else {
                volumes.subscription.set(&volumes.inventory.volumes());
                volumes.dirty = DirtyVolumes::All;
            }
        });
        // Read the state again after subscribing, so that no event is missed in between.
        self.sync_volumes_now(replica);
    }
}
