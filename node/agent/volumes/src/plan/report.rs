//! What the agent reports: its inventory and the status of its transfers.

use std::ops::Range;

use prost::Message;
use sandkeeper_proto::v1::{
    Checkpoint, CheckpointOffer, CopyAction, CopyFault, CopyFaultKind, DamageReport, RepairOffer, Transfer,
    TransferDirection, VolumeActivity, VolumeAssignment, VolumeCopy, VolumeStatus,
};

use super::state::{LocalCopy, Scope, State, unchanged_offer};
use crate::image_id::image_of;
use crate::record::Record;
use crate::step::{Key, Lane, Step};

/// The bound on an encoded inventory. A message may have 1 MiB.
pub(super) const MAX_INVENTORY_BYTES: usize = 900 << 10;
/// The bound on an error in a status, which has up to one for each assignment.
const MAX_ERROR_CHARS: usize = 400;

/// The volume data on an agent.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Inventory {
    /// The local copies. If they do not fit into one message, some without an assignment are left out.
    pub copies: Vec<VolumeCopy>,
    /// The checkpoints that the leader should record.
    pub offers: Vec<CheckpointOffer>,
    /// The assigned copies that cannot be used.
    pub faults: Vec<CopyFault>,
    /// The damage that was found in the store.
    pub damage: Vec<DamageReport>,
    /// The repairs that the leader should record.
    pub repairs: Vec<RepairOffer>,
}

impl Inventory {
    fn copies_of(&self, volume_id: &str) -> &[VolumeCopy] {
        &self.copies[range_of(&self.copies, volume_id, |copy| &copy.volume_id)]
    }

    /// A clone that has only the copies of these volumes.
    pub(crate) fn with_copies_of(&self, volume_ids: &[String]) -> Self {
        let copies = volume_ids.iter().flat_map(|id| self.copies_of(id));
        Self {
            copies: copies.cloned().collect(),
            offers: self.offers.clone(),
            faults: self.faults.clone(),
            damage: self.damage.clone(),
            repairs: self.repairs.clone(),
        }
    }
}

/// The volume store that a plan names.
#[derive(Clone, PartialEq)]
pub(crate) struct PlannedStore {
    pub url: String,
    pub cluster_id: String,
}

/// What the mount of a volume waits for.
#[derive(Default)]
pub(crate) struct MountWait {
    pub reason: String,
    pub downloaded_bytes: u64,
}

/// Stores a value, and returns whether it differs from the old one.
pub(crate) fn overwrite<T: PartialEq>(slot: &mut T, new: T) -> bool {
    let differs = *slot != new;
    *slot = new;
    differs
}

/// The items of one volume, in a list that is sorted by volume.
fn range_of<T>(items: &[T], volume_id: &str, key: fn(&T) -> &str) -> Range<usize> {
    items.partition_point(|item| key(item) < volume_id)..items.partition_point(|item| key(item) <= volume_id)
}

/// Replaces the items of one volume in such a list. Returns whether they differ.
fn splice<T: PartialEq>(
    items: &mut Vec<T>,
    volume_id: &str,
    key: fn(&T) -> &str,
    new: impl IntoIterator<Item = T>,
) -> bool {
    let range = range_of(items, volume_id, key);
    let new = new.into_iter().collect::<Vec<_>>();
    let differs = items[range.clone()] != new;
    if differs {
        items.splice(range, new);
    }
    differs
}

impl State {
    /// Updates the volumes of the scope in an earlier inventory, and adds those whose copies differ to `changed`. Returns
    /// whether anything differs.
    pub(crate) fn update_inventory(&self, inventory: &mut Inventory, changed: &mut Scope) -> bool {
        let Scope::Only(ids) = &self.scope else {
            let old = std::mem::replace(inventory, self.inventory());
            if old.copies != inventory.copies {
                for VolumeCopy { volume_id, .. } in old.copies.iter().chain(&inventory.copies) {
                    if old.copies_of(volume_id) != inventory.copies_of(volume_id) {
                        changed.add(volume_id);
                    }
                }
            }
            return old != *inventory;
        };
        let Inventory { copies, offers, faults, damage, repairs } = inventory;
        let mut differs = overwrite(damage, self.damage_reports());
        differs |= overwrite(repairs, self.repair_offers());
        for id in ids {
            let assignment = self.plan.as_ref().and_then(|plan| plan.assignments.get(id));
            let copy = assignment.and_then(|assignment| self.copy_for(assignment));
            let offer = assignment.and_then(|assignment| self.offer(assignment, copy));
            differs |= splice(offers, id, |offer| &offer.volume_id, offer);
            differs |= splice(faults, id, |fault| &fault.volume_id, copy.and_then(fault));
            let copies_differ = splice(copies, id, |copy| &copy.volume_id, self.copies_of(id).map(describe));
            if copies_differ {
                changed.add(id);
                differs = true;
            }
        }
        differs
    }

    fn repair_offers(&self) -> Vec<RepairOffer> {
        self.repaired.iter().map(|repair| repair.offer.clone()).collect()
    }

    /// The whole inventory. Its copies, offers and faults are sorted by volume.
    pub(crate) fn inventory(&self) -> Inventory {
        let plan = self.plan.as_ref();
        let offers = self.assigned_copies().filter_map(|(assignment, copy)| self.offer(assignment, copy));
        let offers: Vec<_> = offers.collect();
        let faults: Vec<_> = self.assigned_copies().filter_map(|(_, copy)| fault(copy?)).collect();
        let damage = self.damage_reports();
        let repairs = self.repair_offers();

        let mut copies: Vec<_> = self.copies.values().collect();
        // The last ones may not fit into the message. Assigned copies come first, then those with an upload, and then
        // those that match no checkpoint.
        copies.sort_by_cached_key(|copy| {
            let is_assigned = plan.is_some_and(|plan| plan.assignment_of(&copy.record).is_some());
            (!is_assigned, copy.upload.is_none() && copy.finished.is_none(), copy.record.matches.is_some())
        });
        let mut bytes =
            size_of_all(&offers) + size_of_all(&faults) + size_of_all(&damage) + size_of_all(&repairs);
        let copies = copies.into_iter().map(describe).take_while(|copy| {
            bytes += copy.encoded_len() + 4;
            bytes <= MAX_INVENTORY_BYTES
        });
        let mut copies: Vec<_> = copies.collect();
        copies.sort_unstable_by(|a, b| (&a.volume_id, &a.copy_id).cmp(&(&b.volume_id, &b.copy_id)));
        Inventory { copies, offers, faults, damage, repairs }
    }

    /// Each assignment with its copy.
    fn assigned_copies(&self) -> impl Iterator<Item = (&VolumeAssignment, Option<&LocalCopy>)> {
        let assignments = self.plan.iter().flat_map(|plan| plan.assignments.values());
        assignments.map(|found| (found, self.copy_for(found)))
    }

    fn offer(&self, assignment: &VolumeAssignment, copy: Option<&LocalCopy>) -> Option<CheckpointOffer> {
        let is_requested = assignment.checkpoint_request != 0 && assignment.head.is_some();
        let is_attaching = (self.running.get(&Lane::Volume(assignment.volume_id.clone())))
            .is_some_and(|running| matches!(running.step.key(), Key::Attach(_)));
        let is_unchanged = match copy {
            // After a restart, only the stored record shows that the copy descends from the checkpoint, and needs no salvage.
            Some(copy) if copy.unsaved => false,
            Some(LocalCopy { finished: Some(finished), .. }) => {
                let offer = finished.purpose.offer.clone()?;
                return Some(CheckpointOffer {
                    checkpoint: finished.checkpoint.clone(),
                    repaired: finished.repaired,
                    ..offer
                });
            }
            Some(_) => false,
            None => !assignment.copy_expected,
        };
        (is_unchanged && !is_attaching && (assignment.detached || is_requested))
            .then(|| unchanged_offer(assignment, false))
    }

    pub(crate) fn planned_store(&self) -> Option<PlannedStore> {
        let plan = self.plan.as_ref().filter(|plan| plan.has_store())?;
        Some(PlannedStore { url: plan.store_url.clone(), cluster_id: plan.cluster_id.clone() })
    }

    /// Whether the status can change without a call or the end of a step.
    pub(crate) fn has_running_steps(&self) -> bool {
        self.running.keys().any(|lane| *lane != Lane::Measure)
    }

    /// One activity for each assignment, ready pool, salvaged copy and repair, under the id of that subject.
    pub(crate) fn status(&self) -> VolumeStatus {
        let Some(plan) = &self.plan else {
            return VolumeStatus::default();
        };
        let mut activities = Vec::new();
        for (assignment, copy) in self.assigned_copies() {
            let unusable =
                Self::missing_copy(assignment, copy).or_else(|| Self::stale_copy(assignment, copy));
            let transfer = match (copy, unusable) {
                (_, Some(error)) => Some(Transfer { error, ..idle(TransferDirection::Upload) }),
                (Some(copy), None) if copy.has_failed => {
                    let error =
                        "its file system has stopped after an I/O error; stop the sandbox and start it again"
                            .to_owned();
                    Some(Transfer { error, ..idle(TransferDirection::Upload) })
                }
                (Some(copy), None) => self.upload_of(copy),
                (None, None) => self.download_of(assignment.head.as_ref()),
            };
            let used_bytes = copy.and_then(|copy| copy.used_bytes);
            activities.push(VolumeActivity {
                id: assignment.volume_id.clone(),
                used_bytes,
                transfer,
                prepared_clones: 0,
            });
        }
        for pool in &plan.pools {
            let clones =
                pool.checkpoint.as_ref().and_then(|checkpoint| self.images.get(&image_of(checkpoint)));
            activities.push(VolumeActivity {
                id: pool.snapshot_id.clone(),
                used_bytes: None,
                transfer: self.download_of(pool.checkpoint.as_ref()),
                prepared_clones: pool.clones.min(clones.map_or(0, Vec::len) as u32),
            });
        }
        for copy in self.copies.values().filter(|copy| plan.order_for(copy) == Some(CopyAction::Salvage)) {
            let id = copy.record.copy_id.to_string();
            let used_bytes = copy.used_bytes;
            activities.push(VolumeActivity {
                id,
                used_bytes,
                transfer: self.upload_of(copy),
                prepared_clones: 0,
            });
        }
        for step in self.repair_steps(plan) {
            let Step::Repair(repair) = &step else { continue };
            let transfer = self.transfer(TransferDirection::Upload, &step.lane(), &[step.key(), Key::Open]);
            activities.push(VolumeActivity {
                id: repair.order.repair_id.clone(),
                transfer: transfer.or_else(|| Some(idle(TransferDirection::Upload))),
                ..VolumeActivity::default()
            });
        }
        VolumeStatus { activities, store_error: None }
    }

    fn upload_of(&self, copy: &LocalCopy) -> Option<Transfer> {
        let id = copy.record.copy_id;
        let keys = [Key::Upload(id), Key::Capture(id), Key::Unmount(id), Key::Save(id), Key::Open];
        self.transfer(TransferDirection::Upload, &Lane::Upload(id), &keys)
            .or_else(|| copy.upload.is_some().then(|| idle(TransferDirection::Upload)))
    }

    fn download_of(&self, checkpoint: Option<&Checkpoint>) -> Option<Transfer> {
        let image = checkpoint.map(image_of).filter(|image| !self.images.contains_key(image))?;
        let keys = [Key::Download(image.clone()), Key::Open];
        self.transfer(TransferDirection::Download, &Lane::Image(image), &keys)
    }

    /// The progress of the step in `lane`, with the error of the first of `keys` that has failed.
    fn transfer(&self, direction: TransferDirection, lane: &Lane, keys: &[Key]) -> Option<Transfer> {
        let failure = keys.iter().find_map(|key| self.failures.get(key));
        let running =
            self.running.get(lane).map(|running| (running.progress.done(), running.progress.total()));
        let (done_bytes, total_bytes) =
            running.or(failure.map(|failure| (failure.done_bytes, failure.total_bytes)))?;
        let error = failure.map_or_default(|failure| failure.error.chars().take(MAX_ERROR_CHARS).collect());
        let store_unavailable = failure.map(|failure| failure.is_outage);
        Some(Transfer { done_bytes, total_bytes, error, store_unavailable, ..idle(direction) })
    }

    /// The copy that is mounted for this attachment of a volume.
    pub(crate) fn mounted_copy(&self, volume_id: &str, attachment: i64) -> Option<&Record> {
        let mut records = self.copies_of(volume_id).filter(|copy| copy.mounted).map(|copy| &copy.record);
        records.find(|record| record.attachment == attachment)
    }

    /// By how many bytes the plan has enlarged a copy's volume since its mount.
    pub(crate) fn pending_growth(&self, record: &Record) -> u64 {
        let assignment = self.plan.as_ref().and_then(|plan| plan.assignment_of(record));
        assignment.map_or(0, |assignment| assignment.size_bytes.saturating_sub(record.size_bytes))
    }

    /// `None` unless a call of `mount` waits for the volume.
    pub(crate) fn waits_for(&self, volume_id: &str) -> Option<MountWait> {
        self.waiters.values().find(|waiter| waiter.volume_id == volume_id && waiter.result.is_none())?;
        let Some(assignment) = self.plan.as_ref().and_then(|plan| plan.assignments.get(volume_id)) else {
            return Some(MountWait {
                reason: "waiting for the leader's volume plan".to_owned(),
                downloaded_bytes: 0,
            });
        };
        let name = &assignment.name;
        let reason = match (self.copy_for(assignment), self.download_of(assignment.head.as_ref())) {
            (Some(copy), _) if self.is_in_use(copy) && copy.record.attachment != assignment.attachment => {
                format!("waiting for the previous sandbox to release volume {name}")
            }
            (None, Some(Transfer { done_bytes, total_bytes, error, .. })) => {
                let done = done_bytes >> 20;
                let total = total_bytes.div_ceil(1 << 20);
                let error = if error.is_empty() { error } else { format!("; retrying after: {error}") };
                let reason = format!("downloading volume {name}: {done} of {total} MiB{error}");
                return Some(MountWait { reason, downloaded_bytes: done_bytes });
            }
            _ => format!("preparing volume {name}"),
        };
        Some(MountWait { reason, downloaded_bytes: 0 })
    }

    /// Whether the mount of a volume waits for work that has its own timeout: a step on the volume's image, or
    /// the downloads that are ahead of it in the queue.
    pub(crate) fn is_working_for(&self, volume_id: &str) -> bool {
        let lane = self.running.get(&Lane::Volume(volume_id.to_owned()));
        let assignment = self.plan.as_ref().and_then(|plan| plan.assignments.get(volume_id));
        let is_queued = assignment.is_some_and(|found| {
            self.copy_for(found).is_none() && self.download_of(found.head.as_ref()).is_none()
        });
        let is_healthy_download =
            |key: Key| matches!(key, Key::Download(_)) && !self.failures.contains_key(&key);
        lane.is_some_and(|running| matches!(running.step.key(), Key::Attach(_)))
            || is_queued && self.running.values().any(|running| is_healthy_download(running.step.key()))
    }
}

/// The encoded size of a repeated field. A tag and a length take at most four bytes.
fn size_of_all(messages: &[impl Message]) -> usize {
    messages.iter().map(|message| message.encoded_len() + 4).sum()
}

fn fault(copy: &LocalCopy) -> Option<CopyFault> {
    let Record { volume_id, pin, attachment, is_stale, .. } = &copy.record;
    let kind = if *is_stale { CopyFaultKind::Stale } else { CopyFaultKind::Failed };
    (*is_stale || copy.has_failed).then(|| CopyFault {
        volume_id: volume_id.clone(),
        pin: *pin,
        attachment: *attachment,
        kind: kind.into(),
    })
}

fn idle(direction: TransferDirection) -> Transfer {
    Transfer { direction: direction.into(), ..Transfer::default() }
}

fn describe(copy: &LocalCopy) -> VolumeCopy {
    let record = copy.record.clone();
    let salvage = copy.finished.as_ref().filter(|finished| finished.purpose.offer.is_none());
    VolumeCopy {
        copy_id: record.copy_id.to_string(),
        volume_id: record.volume_id,
        namespace: record.namespace,
        name: record.name,
        cluster_id: record.cluster_id,
        pin: record.pin,
        size_bytes: record.size_bytes,
        matches: record.matches.map_or_default(|checkpoint| checkpoint.name),
        mounted: copy.mounted,
        salvaged: salvage.and_then(|finished| finished.checkpoint.clone()),
        vm_written: record.vm_written,
    }
}
