//! Keeps an agent's volume plan current, and hands its offers and salvage steps to the decider.

use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::time::Duration;

use sandkeeper_control_consensus::replica::Replica;
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{Actor, Command, Request, Revision, State, VOLUMES_SINCE, VolumeCommand};
use sandkeeper_store::{CheckpointRef, Store};
use tokio::time::Instant;
use tracing::{debug, warn};
use uuid::Uuid;

use super::Worker;
use super::pending::Finished;
use super::sending::{MAX_RETRY, REPORT_DEADLINE, RETRY};
use crate::applier::volumes::{Inventory, plan, proposals};
use crate::sessions::CopySubscription;
use crate::wire::stored;

/// The most volume commands of one agent that are in flight to the decider.
const MAX_PROPOSALS: usize = 64;
/// The delay before repeating a command that was decided without effect, for example at the limit of snapshots.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The volume state of a worker whose agent supports volumes.
pub(super) struct VolumeSync {
    checkpoint_interval: Duration,
    inventory: Inventory,
    subscription: CopySubscription,
    sent: Option<SentPlan>,
    /// The revision from which the sent plan was computed. `None` if the plan must be computed again.
    planned_at: Option<Revision>,
    /// The plan did not fit into the outbox.
    wants_outbox: bool,
    /// The last command about each volume or copy, for as long as it follows from the inventory.
    proposed: HashMap<Uuid, Proposal>,
    in_flight: usize,
    /// When a plan or a command must be repeated.
    next_retry: Option<Instant>,
}

struct SentPlan {
    plan: v1::VolumePlan,
    sequence: u64,
    /// When to send it again, and the delay that led to that time. `None` once the agent has acknowledged it.
    resend: Option<(Instant, Duration)>,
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
            planned_at: None,
            wants_outbox: false,
            proposed: HashMap::new(),
            in_flight: 0,
            next_retry: None,
        }
    }

    /// Forgets the plan and the inventory, when the agent must register again.
    pub(super) fn reset(&mut self) {
        self.inventory = Inventory::default();
        self.subscription.set(BTreeSet::new());
        (self.sent, self.planned_at, self.next_retry) = (None, None, None);
        self.wants_outbox = false;
    }

    pub(super) fn wants_outbox(&self) -> bool {
        self.wants_outbox
    }

    /// Whether the last plan has a volume.
    pub(super) fn has_assignments(&self) -> bool {
        self.sent.as_ref().is_some_and(|sent| !sent.plan.assignments.is_empty())
    }

    pub(super) fn is_retry_due(&self) -> bool {
        self.next_retry.is_some_and(|at| at <= Instant::now())
    }

    /// About how many records a plan reads.
    fn size(&self) -> usize {
        self.inventory.copies.len() + self.sent.as_ref().map_or(0, |sent| sent.plan.assignments.len())
    }

    fn schedule_retry(&mut self) {
        let resend = self.sent.as_ref().and_then(|sent| sent.resend).map(|(at, _)| at);
        self.next_retry =
            self.proposed.values().filter_map(|proposal| proposal.repeat_at).chain(resend).min();
    }
}

/// For a repair with a replacement: the store's URL, the damaged checkpoint and the replacement.
fn replacement_to_check(
    state: &State,
    command: &VolumeCommand,
) -> Option<(String, CheckpointRef, CheckpointRef)> {
    let VolumeCommand::FinishRepair { checkpoint, repair, replacement: Some(new) } = command else {
        return None;
    };
    let old = state.awaiting_repair(checkpoint, *repair)?.checkpoint;
    Some((state.volume_store().unwrap_or_default().to_owned(), stored(old), stored(new)))
}

/// Any agent may offer a repair, so none may change a checkpoint's data with it.
async fn check_replacement(
    url: &str,
    old: &CheckpointRef,
    new: &CheckpointRef,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    Ok(Store::open_existing(&url.parse()?).await?.require_replacement(old, new).await?)
}

impl Worker {
    /// Runs [`Self::sync_volumes`] on the newest state.
    pub(super) fn sync_volumes_now(&mut self, replica: &Replica) {
        let Some(size) = self.volumes.as_ref().map(|volumes| volumes.size()) else { return };
        self.with_state(replica, size, |worker, state| {
            worker.sync_volumes(state);
        });
    }

    /// Sends the plan if it has changed or is overdue, and proposes what follows from the inventory. Returns whether
    /// the agent has been sent the plan of this state.
    pub(super) fn sync_volumes(&mut self, state: &State) -> bool {
        let Some(mut volumes) = self.volumes.take() else { return false };
        if self.view.is_none() || state.cluster_version() < VOLUMES_SINCE || !self.is_registered(state) {
            volumes.reset();
        } else if volumes.planned_at != Some(state.revision()) || volumes.is_retry_due() {
            volumes.wants_outbox = !self.send_plan(&mut volumes, state);
            volumes.planned_at = (!volumes.wants_outbox).then(|| state.revision());
            self.propose(&mut volumes, state);
            volumes.schedule_retry();
        }
        self.volumes.insert(volumes).planned_at.is_some()
    }

    /// Returns false if the outbox is full.
    fn send_plan(&mut self, volumes: &mut VolumeSync, state: &State) -> bool {
        let plan = plan(state, &self.session.spec.agent_id, &volumes.inventory, volumes.checkpoint_interval);
        let now = Instant::now();
        let delay = match volumes.sent.as_ref().filter(|sent| sent.plan == plan).map(|sent| sent.resend) {
            None => RETRY,
            Some(Some((at, delay))) if at <= now => (delay * 2).min(MAX_RETRY),
            Some(_) => return true,
        };
        let Some(sequence) = self.send(Body::VolumePlan(plan.clone())) else { return false };
        volumes.sent = Some(SentPlan { plan, sequence, resend: Some((now + delay, delay)) });
        true
    }

    fn propose(&self, volumes: &mut VolumeSync, state: &State) {
        let (agent, now) = (&self.session.spec.agent_id, Instant::now());
        let wanted: HashMap<_, _> = proposals(state, agent, &volumes.inventory).into_iter().collect();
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
            let replacement = replacement_to_check(state, &command);
            let request = Request { actor, id: None, command: Command::Volume(Box::new(command)) };
            let (commands, term) = (self.commands.clone(), self.term);
            self.begin_task(async move {
                if let Some((url, old, new)) = replacement
                    && let Err(error) = Box::pin(check_replacement(&url, &old, &new)).await
                {
                    warn!(checkpoint = old.name, %error, "cannot accept an agent's repair of a checkpoint");
                    return Finished::Proposed(id, true);
                }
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
        volumes.planned_at = None;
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
        }
        self.with_state(replica, size, |worker, state| {
            let (Some(volumes), agent) = (&mut worker.volumes, &worker.session.spec.agent_id) else { return };
            let inventory = Inventory::decode(wire, agent, state);
            if let Some(problem) = &inventory.problem
                && inventory.problem != volumes.inventory.problem
            {
                warn!(%agent, %problem, "ignoring part of an agent's volume inventory");
            }
            volumes.subscription.set(inventory.copies.iter().map(|(copy, _)| copy.volume).collect());
            (volumes.inventory, volumes.planned_at) = (inventory, None);
        });
        // Read the state again after subscribing, so that no event is missed in between.
        self.sync_volumes_now(replica);
    }
}
