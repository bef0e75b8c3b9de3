//! What the manager knows: the plan, the local copies, and the work in progress.
//!
//! The plan *assigns* the volumes that are pinned to this agent, and has an *order* for each other copy: to cache it,
//! to salvage it or to remove it. The agent *offers* its checkpoints, and the leader records them. A copy is *marked*
//! once a virtual machine has had its image.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sandkeeper_proto::v1::{
    Checkpoint, CheckpointOffer, CopyAction, CopyOrder, ReadyPool, RepairOffer, RepairOrder,
    VolumeAssignment, VolumePlan,
};
use sandkeeper_store::{CheckpointRef, Progress};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::disk_space::Shortfall;
use crate::error::MountError;
use crate::record::{Record, reference};
use crate::step::{Key, Lane, Mounted, Purpose, Step, Upload};
use crate::temp_file::TempFile;

/// With more copies, the inventory may not fit into a message, and only a review can choose what to leave out.
pub(super) const MAX_SCOPED: usize = 1_024;

/// A set of volumes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Scope {
    All,
    Only(BTreeSet<String>),
}

impl Scope {
    pub(crate) const EMPTY: Self = Self::Only(BTreeSet::new());

    pub(super) fn add(&mut self, volume_id: &str) {
        match self {
            Self::Only(ids) if ids.len() < MAX_SCOPED => {
                ids.insert(volume_id.to_owned());
            }
            _ => *self = Self::All,
        }
    }
}

/// The leader's plan, indexed.
#[derive(Debug)]
pub(super) struct Plan {
    pub cluster_id: String,
    pub store_url: String,
    pub interval: Duration,
    pub assignments: BTreeMap<String, VolumeAssignment>,
    pub pools: Vec<ReadyPool>,
    pub repairs: Vec<RepairOrder>,
    pub orders: BTreeMap<Uuid, CopyOrder>,
}

impl Plan {
    pub(super) fn new(cluster_id: &str, plan: VolumePlan) -> Self {
        let assignments = plan.assignments.into_iter().map(|found| (found.volume_id.clone(), found));
        let orders = plan.orders.into_iter().filter_map(|order| Some((order.copy_id.parse().ok()?, order)));
        Self {
            cluster_id: cluster_id.to_owned(),
            store_url: plan.store_url,
            interval: Duration::from_millis(plan.checkpoint_interval_millis),
            assignments: assignments.collect(),
            pools: plan.pools,
            repairs: plan.repairs,
            orders: orders.collect(),
        }
    }

    pub(super) fn has_store(&self) -> bool {
        !self.store_url.is_empty()
    }

    pub(super) fn assignment_of(&self, record: &Record) -> Option<&VolumeAssignment> {
        self.assignments.get(&record.volume_id).filter(|assignment| assignment.pin == record.pin)
    }

    /// The order that applies to a copy. None applies while the copy is assigned or mounted.
    pub(super) fn order_for(&self, copy: &LocalCopy) -> Option<CopyAction> {
        let order = self.orders.get(&copy.record.copy_id)?;
        let applies =
            order.pin == copy.record.pin && !copy.mounted && self.assignment_of(&copy.record).is_none();
        applies.then(|| order.action())
    }

    /// The checkpoints that the store must have before a copy is deleted. That includes its own if it is a cache.
    pub(super) fn dependents(&self, record: &Record) -> Vec<CheckpointRef> {
        let Some(order) = self.orders.get(&record.copy_id) else { return Vec::new() };
        let is_unlisted =
            |own: &CheckpointRef| order.dependents.iter().all(|listed| listed.digest != own.digest);
        let own =
            record.matches.clone().filter(|own| order.action() == CopyAction::Cache && is_unlisted(own));
        own.into_iter().chain(order.dependents.iter().map(reference)).collect()
    }

    /// What a snapshot of the copy would be uploaded as, if it were taken now.
    pub(super) fn purpose_for(&self, copy: &LocalCopy) -> Option<Purpose> {
        if !self.has_store() {
            return None;
        }
        let cluster_id = self.cluster_id.clone();
        let Some(assignment) = self.assignment_of(&copy.record) else {
            let salvage = Purpose { cluster_id, sequence: 1, parent: None, offer: None };
            return (self.order_for(copy) == Some(CopyAction::Salvage)).then_some(salvage);
        };
        let mut offer = unchanged_offer(assignment, copy.mounted);
        // A machine volume has only final checkpoints.
        if offer.is_final || !copy.record.is_machine {
            offer.repair_id.clone_from(&assignment.repair_id);
        }
        let sequence = assignment.next_sequence;
        let parent = assignment.head.as_ref().map(reference);
        (!copy.record.is_stale).then_some(Purpose { cluster_id, sequence, parent, offer: Some(offer) })
    }
}

/// The offer that says that a volume still has the data of its head.
pub(super) fn unchanged_offer(assignment: &VolumeAssignment, mounted: bool) -> CheckpointOffer {
    CheckpointOffer {
        volume_id: assignment.volume_id.clone(),
        pin: assignment.pin,
        attachment: assignment.attachment,
        parent: assignment.head.as_ref().map_or_default(|head| head.name.clone()),
        checkpoint: None,
        checkpoint_request: assignment.checkpoint_request,
        is_final: assignment.detached && !mounted,
        repaired: false,
        repair_id: String::new(),
    }
}

/// Who uses a mounted copy, under the attachment in its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum User {
    None,
    /// The copy was mounted before the agent started, so a sandbox may still use it.
    Unknown,
    Sandbox,
}

/// A finished upload, or a finding that none is needed, that the leader has yet to record.
#[derive(Debug)]
pub(super) struct Finished {
    pub purpose: Purpose,
    pub checkpoint: Option<Checkpoint>,
    pub repaired: bool,
}

/// A mounted copy has the data of a checkpoint for as long as its write counter keeps a value.
#[derive(Debug)]
pub(super) struct Clean {
    /// The checkpoint's name.
    pub checkpoint: String,
    pub write_counter: u64,
}

impl Clean {
    pub(super) fn new(checkpoint: Option<String>, write_counter: Option<u64>) -> Option<Self> {
        Some(Self { checkpoint: checkpoint?, write_counter: write_counter? })
    }
}

/// An image of a volume on this agent.
#[derive(Debug)]
pub(crate) struct LocalCopy {
    pub(super) record: Record,
    /// `record` differs from the stored one.
    pub(super) unsaved: bool,
    /// For a marked copy, this means that a virtual machine may have its image.
    pub(super) mounted: bool,
    pub(super) user: User,
    /// The file system of the mounted copy has stopped after an I/O error.
    pub(super) has_failed: bool,
    /// It was used for a repair. Other checkpoints may share the damaged object.
    pub(super) has_repaired: bool,
    pub(super) clean: Option<Clean>,
    /// When the copy was last examined for changes.
    pub(super) examined: Instant,
    /// How long that froze the file system, or may have if it failed.
    pub(super) frozen: Duration,
    pub(super) upload: Option<Arc<Upload>>,
    /// The copy has been neither mounted nor unmounted since the snapshot of `upload` was taken.
    pub(super) is_undisturbed: bool,
    pub(super) finished: Option<Finished>,
    /// The image of another volume's checkpoint from which the copy started. More clones of it are likely.
    pub(super) origin: Option<String>,
    pub(super) used_bytes: Option<u64>,
}

impl LocalCopy {
    pub(crate) fn new(record: Record, mounted: bool, now: Instant) -> Self {
        Self {
            record,
            unsaved: false,
            mounted,
            user: if mounted { User::Unknown } else { User::None },
            has_failed: false,
            has_repaired: false,
            clean: None,
            examined: now,
            frozen: Duration::ZERO,
            upload: None,
            is_undisturbed: false,
            finished: None,
            origin: None,
            used_bytes: None,
        }
    }
}

/// How a sandbox uses a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// The host mounts the file system.
    Mount,
    /// A virtual machine gets the image.
    Raw,
}

/// A call of `mount` or `attach_raw` that has not returned.
#[derive(Debug)]
pub(super) struct Waiter {
    pub volume_id: String,
    pub attachment: i64,
    pub access: Access,
    pub result: Option<Result<Grant, MountError>>,
}

/// The copy that a waiter may use.
#[derive(Debug)]
pub(super) struct Grant {
    pub copy_id: Uuid,
    pub mounted: Mounted,
}

/// A step that is being executed.
#[derive(Clone)]
pub(crate) struct Running {
    pub step: Step,
    pub store_url: String,
    pub cluster_id: String,
    pub began: Instant,
    pub progress: Progress,
    /// Only transfers can be cancelled.
    pub cancel: CancellationToken,
}

/// The last failure of a step that has not succeeded since.
#[derive(Debug)]
pub(super) struct Failure {
    pub error: String,
    /// The store lacks a part of a checkpoint.
    pub is_damage: bool,
    /// The store was unreachable.
    pub is_outage: bool,
    pub attempts: u32,
    pub retry_at: Instant,
    /// The bytes that the attempt had transferred.
    pub done_bytes: u64,
    pub total_bytes: u64,
}

/// Damage in the store that the leader has yet to record.
pub(super) struct PendingDamage {
    pub reason: String,
    pub expires: Instant,
}

/// A repair that the leader has yet to record.
pub(super) struct PendingRepair {
    pub offer: RepairOffer,
    pub expires: Instant,
}

/// The state of a volume manager.
pub(crate) struct State {
    pub(super) capacity: u64,
    /// `None` until the first plan arrives. Until then nothing is mounted, uploaded or deleted.
    pub(super) plan: Option<Plan>,
    pub(super) copies: BTreeMap<Uuid, LocalCopy>,
    /// The ids of each volume's copies.
    pub(super) copy_ids: BTreeMap<String, BTreeSet<Uuid>>,
    /// The volumes that the next pass examines.
    pub(super) scope: Scope,
    /// The volumes for which the last pass wanted a step, other than a periodic one.
    pub(super) unsettled: Option<BTreeSet<String>>,
    /// The volumes whose periodic checkpoint waits for its turn. Each review rebuilds it.
    pub(super) postponed: VecDeque<String>,
    /// The last pass wanted an eviction.
    pub(super) is_evicting: bool,
    /// When a pass last examined all volumes.
    pub(super) reviewed: Instant,
    /// The checkpoint images by id, each with its prepared clones.
    pub(super) images: BTreeMap<String, Vec<Arc<TempFile>>>,
    pub(super) waiters: BTreeMap<u64, Waiter>,
    pub(super) next_waiter: u64,
    pub(super) running: BTreeMap<Lane, Running>,
    pub(super) failures: BTreeMap<Key, Failure>,
    /// By the name of the checkpoint.
    pub(super) damage: BTreeMap<String, PendingDamage>,
    pub(super) repaired: Vec<PendingRepair>,
    /// The verifications that have succeeded, by id, and until when each allows a deletion.
    pub(super) verified: BTreeMap<String, Instant>,
    /// The image directory is available.
    pub(super) is_open: bool,
    pub(super) last_active: Instant,
    pub(super) measured: Instant,
    pub(super) shortfall: Shortfall,
    pub(super) stopping: bool,
}

impl State {
    /// The state after recovery. `images` is `None` if the image directory is closed.
    pub(crate) fn new(
        capacity: u64,
        copies: Vec<LocalCopy>,
        images: Option<Vec<String>>,
        now: Instant,
    ) -> Self {
        let mut state = Self {
            capacity,
            plan: None,
            copies: BTreeMap::new(),
            copy_ids: BTreeMap::new(),
            scope: Scope::All,
            unsettled: None,
            postponed: VecDeque::new(),
            is_evicting: false,
            reviewed: now,
            is_open: images.is_some(),
            images: images.into_iter().flatten().map(|id| (id, Vec::new())).collect(),
            waiters: BTreeMap::new(),
            next_waiter: 0,
            running: BTreeMap::new(),
            failures: BTreeMap::new(),
            damage: BTreeMap::new(),
            repaired: Vec::new(),
            verified: BTreeMap::new(),
            last_active: now,
            measured: now,
            shortfall: Shortfall::default(),
            stopping: false,
        };
        for copy in copies {
            state.insert_copy(copy);
        }
        state
    }

    pub(super) fn insert_copy(&mut self, copy: LocalCopy) {
        self.copy_ids.entry(copy.record.volume_id.clone()).or_default().insert(copy.record.copy_id);
        self.copies.insert(copy.record.copy_id, copy);
    }

    /// Removes a copy with its order. Returns whether there was such a copy.
    pub(super) fn remove_copy(&mut self, id: Uuid) -> bool {
        let Some(volume_id) = self.copies.remove(&id).map(|copy| copy.record.volume_id) else { return false };
        if let Some(plan) = &mut self.plan {
            plan.orders.remove(&id);
        }
        if let Some(ids) = self.copy_ids.get_mut(&volume_id) {
            ids.remove(&id);
            if ids.is_empty() {
                self.copy_ids.remove(&volume_id);
            }
        }
        true
    }

    pub(super) fn copies_of(&self, volume_id: &str) -> impl Iterator<Item = &LocalCopy> + use<'_> {
        self.copy_ids.get(volume_id).into_iter().flatten().filter_map(|id| self.copies.get(id))
    }

    pub(super) fn copy_for(&self, assignment: &VolumeAssignment) -> Option<&LocalCopy> {
        self.copies_of(&assignment.volume_id).find(|copy| copy.record.pin == assignment.pin)
    }

    /// The assignments for which a call of `mount` still waits.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &VolumeAssignment> {
        let waiting = self.waiters.values().filter(|waiter| waiter.result.is_none());
        waiting.filter_map(|waiter| self.plan.as_ref()?.assignments.get(&waiter.volume_id))
    }

    /// Whether a sandbox uses the copy, or is about to.
    pub(super) fn is_in_use(&self, copy: &LocalCopy) -> bool {
        let id = copy.record.copy_id;
        let is_granted = |waiter: &Waiter| matches!(&waiter.result, Some(Ok(grant)) if grant.copy_id == id);
        copy.user != User::None || self.waiters.values().any(is_granted)
    }

    /// Whether the passing of time alone can lead to a step.
    pub(crate) fn needs_timer(&self) -> bool {
        self.is_open || !self.copies.is_empty() || !self.failures.is_empty() || !self.damage.is_empty()
    }

    /// The earliest time after `now` at which a failed step may be retried.
    pub(crate) fn next_retry(&self, now: Instant) -> Option<Instant> {
        self.failures.values().map(|failure| failure.retry_at).filter(|at| *at > now).min()
    }

    /// Whether a shutdown has done all that it can.
    pub(crate) fn has_stopped(&self) -> bool {
        let mut mounted = self.copies.values().filter(|copy| copy.mounted).peekable();
        let is_done =
            if mounted.peek().is_some() { mounted.all(|copy| self.is_in_use(copy)) } else { !self.is_open };
        self.stopping && self.running.is_empty() && is_done
    }
}
