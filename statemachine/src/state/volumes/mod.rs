//! The table of volumes and volume snapshots, and its indexes. A bare state keeps these indexes too.

pub(super) mod copies;
pub(super) mod machines;
pub(super) mod record;
pub(super) mod references;
pub(super) mod root_files;

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use uuid::Uuid;

use super::collections::counts::Counts;
use super::digest::RecordSum;
use super::{Agent, Pin, Sandbox, State, Volume, VolumeSnapshot};
use crate::encoding::digest_of;
use crate::values::ids::{AgentId, Digest, Label, Timestamp};
use crate::volume::{Checkpoint, SnapshotName, VolumeId, VolumeKind, VolumeName, checkpoint_key};

/// The position of a volume in a listing. The home of a terminating sandbox shares its name with that of a successor.
pub type VolumeKey = (VolumeName, Timestamp);

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct VolumeTable {
    store: Option<String>,
    volumes: OrdMap<VolumeId, Arc<Volume>>,
    snapshots: OrdMap<Uuid, Arc<VolumeSnapshot>>,
    // Indexes.
    volume_names: OrdMap<VolumeKey, VolumeId>,
    pinned: OrdMap<AgentId, Pinned>,
    /// Each snapshot with the volumes that were created from it.
    derived: OrdSet<(Uuid, VolumeId)>,
    snapshot_names: OrdMap<SnapshotName, Uuid>,
    /// The key of each snapshot's checkpoint, with the snapshot.
    pub(super) snapshot_checkpoints: OrdSet<(String, Uuid)>,
    /// The key of each volume's head, with the volume.
    pub(super) heads: OrdSet<(String, VolumeId)>,
    /// The volumes and snapshots that have damage.
    pub(super) damaged: OrdSet<Uuid>,
    /// Each volume with the snapshots that were taken from it.
    origins: OrdSet<(VolumeId, Uuid)>,
    ready: OrdSet<Uuid>,
    pub(super) stored: OrdMap<Label, Stored>,
    kind_counts: Counts<VolumeKind>,
    kind_bytes: Counts<VolumeKind>,
}

/// The volumes and snapshots of one namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Stored {
    pub(crate) volumes: u64,
    pub(crate) snapshots: u64,
    /// The sizes of both.
    pub(crate) bytes: u64,
}

/// The volumes that are pinned to one agent.
#[derive(Clone, Debug, Default, PartialEq)]
struct Pinned {
    ids: OrdSet<VolumeId>,
    bytes: u64,
    /// The attached volumes, by the time since which the store may lack their writes.
    attached: OrdSet<(Timestamp, VolumeId)>,
    /// The detached volumes, in the same order.
    detached: OrdSet<(Timestamp, VolumeId)>,
}

impl Pinned {
    fn by_age_mut(&mut self, volume: &Volume) -> &mut OrdSet<(Timestamp, VolumeId)> {
        if volume.attached.is_some() { &mut self.attached } else { &mut self.detached }
    }
}

fn age_entry(volume: &Volume, pin: &Pin) -> (Timestamp, VolumeId) {
    (volume.head.as_ref().map_or(pin.since, |head| head.time.max(pin.since)), volume.id)
}

/// Disk space for volumes, of one agent or of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskCapacity {
    /// The declared disk space.
    pub total: u64,
    /// The sum of the sizes of the pinned volumes.
    pub allocated: u64,
    /// The remaining disk space. For the fleet, only agents that are READY and not cordoned count.
    pub free: u64,
    /// The number of pinned volumes.
    pub volumes: usize,
}

pub(crate) fn store_digest(url: &str) -> Digest {
    digest_of(&("volume store", url))
}

fn index_entry(checkpoint: Option<&Checkpoint>, id: Uuid) -> Option<(String, Uuid)> {
    checkpoint.map(|checkpoint| (checkpoint_key(&checkpoint.name).to_owned(), id))
}

impl VolumeTable {
    /// Wraps, so that adding a negated size subtracts it.
    fn count(&mut self, namespace: &Label, volumes: i64, snapshots: i64, bytes: u64) {
        let stored = self.stored.entry(namespace.clone()).or_default();
        stored.volumes = stored.volumes.wrapping_add_signed(volumes);
        stored.snapshots = stored.snapshots.wrapping_add_signed(snapshots);
        stored.bytes = stored.bytes.wrapping_add(bytes);
        if *stored == Stored::default() {
            self.stored.remove(namespace);
        }
    }

    fn count_volume(&mut self, volume: &Volume, change: i64) {
        let bytes = volume.size_bytes.cast_signed().wrapping_mul(change);
        self.count(&volume.name.namespace, change, 0, bytes.cast_unsigned());
        self.kind_counts.add(&volume.name.kind, change);
        self.kind_bytes.add(&volume.name.kind, bytes);
    }

    pub(super) fn add_to(&self, sum: &mut RecordSum) {
        self.store.iter().for_each(|url| sum.add(store_digest(url)));
        self.volumes.values().for_each(|volume| sum.add(volume.digest()));
        self.snapshots.values().for_each(|snapshot| sum.add(snapshot.digest()));
    }
}

impl State {
    pub(crate) fn stored_in(&self, namespace: &Label) -> Stored {
        self.volumes.stored.get(namespace).copied().unwrap_or_default()
    }

    /// The URL of the volume store, if the cluster has one.
    pub fn volume_store(&self) -> Option<&str> {
        self.volumes.store.as_deref()
    }

    /// A volume by its id.
    pub fn volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.volumes.volumes.get(id).map(Arc::as_ref)
    }

    /// The newest volume with this name.
    pub fn volume_named(&self, name: &VolumeName) -> Option<&Volume> {
        let all = (name.clone(), Timestamp(i64::MIN))..=(name.clone(), Timestamp(i64::MAX));
        self.volumes.volume_names.range(all).next_back().and_then(|(_, id)| self.volume(id))
    }

    /// All volumes, by name.
    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes_from(Bound::Unbounded)
    }

    /// The volumes from a position onward, by name.
    pub fn volumes_from(&self, start: Bound<VolumeKey>) -> impl Iterator<Item = &Volume> {
        self.volumes.volume_names.range((start, Bound::Unbounded)).filter_map(|(_, id)| self.volume(id))
    }

    /// How many volumes there are.
    pub fn volume_count(&self) -> usize {
        self.volumes.volumes.len()
    }

    /// How many volumes of a kind there are, and the sum of their sizes.
    pub fn volumes_of_kind(&self, kind: VolumeKind) -> (u64, u64) {
        (self.volumes.kind_counts.get(&kind), self.volumes.kind_bytes.get(&kind))
    }

    /// How many volumes are pinned.
    pub fn pinned_volume_count(&self) -> usize {
        self.volumes.pinned.values().map(|pinned| pinned.ids.len()).sum()
    }

    /// How many pinned volumes are detached or on a lost agent, and since when the store may lack writes of one of them.
    /// Without a store, none counts.
    pub fn unsaved_volumes(&self) -> (usize, Option<Timestamp>) {
        let mut count = 0;
        let mut oldest = None;
        for (agent, pinned) in self.volumes.pinned.iter().filter(|_| self.volume_store().is_some()) {
            for volumes in
                self.is_lost(agent).then_some(&pinned.attached).into_iter().chain([&pinned.detached])
            {
                count += volumes.len();
                oldest = volumes.get_min().map(|(since, _)| *since).into_iter().chain(oldest).min();
            }
        }
        (count, oldest)
    }

    /// The volumes of a sandbox, in the order of its mounts.
    pub fn volumes_of<'a>(&'a self, sandbox: &'a Sandbox) -> impl Iterator<Item = &'a Volume> + Clone {
        sandbox.spec.template.mounts().iter().filter_map(|mount| self.volume(&mount.volume))
    }

    /// A volume of the sandbox that cannot do without this agent, because it is pinned there and has no checkpoint.
    /// With a store, a volume on which no sandbox has run yet can.
    pub(crate) fn volume_without_fallback<'a>(
        &'a self,
        sandbox: &'a Sandbox,
        agent: &AgentId,
    ) -> Option<&'a Volume> {
        let needed = |pin: &Pin| pin.agent == *agent && (pin.used || self.volume_store().is_none());
        self.volumes_of(sandbox)
            .filter(|volume| volume.name.kind != VolumeKind::Machine)
            .find(|volume| volume.head.is_none() && volume.pin.as_ref().is_some_and(needed))
    }

    /// The volumes that are pinned to an agent, by id.
    pub fn volumes_pinned_to<'a>(&'a self, agent: &AgentId) -> impl Iterator<Item = &'a Volume> + use<'a> {
        let ids = self.volumes.pinned.get(agent).into_iter().flat_map(|pinned| &pinned.ids);
        ids.filter_map(|id| self.volume(id))
    }

    /// The flags that `agents remove` needs for a lost agent that holds sandboxes, for advice.
    pub(crate) fn removal_flags(&self, agent: &AgentId) -> &'static str {
        let has_layers = self.layers_on(agent).any(|sandbox| sandbox.spec.template.pinned_to().is_some());
        if has_layers || self.volumes.pinned.contains_key(agent) {
            "--fenced --discard-volumes"
        } else {
            "--fenced"
        }
    }

    /// The volumes that were created from a snapshot.
    pub(crate) fn volumes_derived_from(&self, snapshot: Uuid) -> impl Iterator<Item = &Volume> {
        let all = (snapshot, Uuid::nil())..=(snapshot, Uuid::max());
        self.volumes.derived.range(all).filter_map(|(_, id)| self.volume(id))
    }

    /// An agent's disk space for volumes.
    pub fn disk_of(&self, agent: &Agent) -> DiskCapacity {
        let total = agent.spec.disk_bytes.unwrap_or(0);
        let pinned = self.volumes.pinned.get(&agent.spec.agent_id);
        let (allocated, volumes) = pinned.map_or((0, 0), |pinned| (pinned.bytes, pinned.ids.len()));
        DiskCapacity { total, allocated, free: total.saturating_sub(allocated), volumes }
    }

    /// The disk space of all agents together.
    pub fn disk_capacity(&self) -> DiskCapacity {
        let mut fleet = DiskCapacity::default();
        for agent in self.agents() {
            let disk = self.disk_of(agent);
            fleet.total += disk.total;
            fleet.allocated += disk.allocated;
            fleet.free += if agent.schedulable() { disk.free } else { 0 };
            fleet.volumes += disk.volumes;
        }
        fleet
    }

    /// A snapshot by its id.
    pub fn volume_snapshot(&self, id: &Uuid) -> Option<&VolumeSnapshot> {
        self.volumes.snapshots.get(id).map(Arc::as_ref)
    }

    /// A snapshot by its name.
    pub fn volume_snapshot_named(&self, name: &SnapshotName) -> Option<&VolumeSnapshot> {
        self.volumes.snapshot_names.get(name).and_then(|id| self.volume_snapshot(id))
    }

    /// All snapshots, by name.
    pub fn volume_snapshots(&self) -> impl Iterator<Item = &VolumeSnapshot> {
        self.volume_snapshots_from(Bound::Unbounded)
    }

    /// The snapshots from a name onward.
    pub fn volume_snapshots_from(&self, start: Bound<SnapshotName>) -> impl Iterator<Item = &VolumeSnapshot> {
        let names = self.volumes.snapshot_names.range((start, Bound::Unbounded));
        names.filter_map(|(_, id)| self.volume_snapshot(id))
    }

    /// How many snapshots there are.
    pub fn volume_snapshot_count(&self) -> usize {
        self.volumes.snapshots.len()
    }

    /// The snapshots of which agents keep clones prepared, by id.
    pub fn ready_snapshots(&self) -> impl Iterator<Item = &VolumeSnapshot> {
        self.volumes.ready.iter().filter_map(|id| self.volume_snapshot(id))
    }

    /// The snapshots that were taken from a volume, which may no longer exist.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &VolumeSnapshot> {
        let ids = self.volumes.origins.range((volume, Uuid::nil())..=(volume, Uuid::max()));
        ids.filter_map(|(_, id)| self.volume_snapshot(id))
    }

    /// The newest salvage snapshot of a volume, if its data is newer than the volume's head.
    pub fn newer_salvage(&self, volume: &Volume) -> Option<&VolumeSnapshot> {
        let time = |checkpoint: Option<&Checkpoint>| checkpoint.map(|checkpoint| checkpoint.time);
        self.snapshots_of(volume.id)
            .filter(|snapshot| snapshot.origin.salvaged_pin.is_some())
            .max_by_key(|snapshot| time(snapshot.checkpoint.as_ref()))
            .filter(|snapshot| time(snapshot.checkpoint.as_ref()) > time(volume.head.as_ref()))
    }

    /// The roots of garbage collection: every head and every snapshot. A checkpoint may appear more than once.
    pub fn referenced_checkpoints(&self) -> impl Iterator<Item = &Checkpoint> {
        let heads = self.volumes.volumes.values().filter_map(|volume| volume.head.as_ref());
        heads.chain(self.volumes.snapshots.values().filter_map(|snapshot| snapshot.checkpoint.as_ref()))
    }

    /// The uploads that may still be recorded: each owner with its first open sequence.
    pub fn open_uploads(&self) -> impl Iterator<Item = (Uuid, u64)> {
        let pinned = self.volumes.volumes.values().filter(|volume| volume.pin.is_some());
        let salvages = self.volumes.snapshots.values().filter(|snapshot| snapshot.is_uploading());
        pinned.map(|volume| (volume.id, volume.checkpoints + 1)).chain(salvages.map(|one| (one.id, 1)))
    }

    pub(crate) fn put_volume_store(&mut self, url: String) {
        self.sum.add(|| store_digest(&url));
        if let Some(old) = self.volumes.store.replace(url) {
            self.sum.remove(|| store_digest(&old));
        }
    }

    /// Inserts a volume, or replaces the one with its id.
    pub(crate) fn put_volume(&mut self, volume: Volume) {
        self.take_volume(&volume.id);
        self.sum.add(|| volume.digest());
        self.meter_storage(&volume.name.namespace, volume.owner.as_ref(), volume.size_bytes);
        let table = &mut self.volumes;
        table.volume_names.insert((volume.name.clone(), volume.created), volume.id);
        table.derived.extend(volume.snapshot.as_ref().map(|(snapshot, _)| (*snapshot, volume.id)));
        table.heads.extend(index_entry(volume.head.as_ref(), volume.id));
        table.damaged.extend(volume.damage.as_ref().map(|_| volume.id));
        if let Some(pin) = &volume.pin {
            let pinned = table.pinned.entry(pin.agent.clone()).or_default();
            pinned.ids.insert(volume.id);
            pinned.by_age_mut(&volume).insert(age_entry(&volume, pin));
            // A damaged snapshot may have any size. Its digest is checked after it is loaded.
            pinned.bytes = pinned.bytes.wrapping_add(volume.size_bytes);
        }
        table.count_volume(&volume, 1);
        let holder = volume.holder.clone();
        table.volumes.insert(volume.id, Arc::new(volume));
        if let Some(holder) = holder {
            self.requeue_holder(&holder);
        }
    }

    /// Removes a volume and returns it.
    pub(crate) fn take_volume(&mut self, id: &VolumeId) -> Option<Volume> {
        let table = &mut self.volumes;
        let old = Arc::unwrap_or_clone(table.volumes.remove(id)?);
        self.sum.remove(|| old.digest());
        table.count_volume(&old, -1);
        table.volume_names.remove(&(old.name.clone(), old.created));
        table.damaged.remove(id);
        if let Some(entry) = index_entry(old.head.as_ref(), *id) {
            table.heads.remove(&entry);
        }
        if let Some((snapshot, _)) = &old.snapshot {
            table.derived.remove(&(*snapshot, *id));
        }
        if let Some(pin) = &old.pin
            && let Some(pinned) = table.pinned.get_mut(&pin.agent)
        {
            pinned.ids.remove(id);
            pinned.by_age_mut(&old).remove(&age_entry(&old, pin));
            pinned.bytes = pinned.bytes.wrapping_sub(old.size_bytes);
            if pinned.ids.is_empty() {
                table.pinned.remove(&pin.agent);
            }
        }
        self.meter_storage(&old.name.namespace, old.owner.as_ref(), old.size_bytes.wrapping_neg());
        Some(old)
    }

    /// Inserts a snapshot, or replaces the one with its id.
    pub(crate) fn put_volume_snapshot(&mut self, snapshot: VolumeSnapshot) {
        self.take_volume_snapshot(&snapshot.id);
        self.sum.add(|| snapshot.digest());
        self.meter_storage(&snapshot.name.namespace, snapshot.owner.as_ref(), snapshot.charged_bytes());
        let table = &mut self.volumes;
        let id = snapshot.id;
        table.snapshot_names.insert(snapshot.name.clone(), id);
        table.snapshot_checkpoints.extend(index_entry(snapshot.checkpoint.as_ref(), id));
        table.damaged.extend(snapshot.damage.as_ref().map(|_| id));
        table.origins.insert((snapshot.origin.volume, id));
        table.ready.extend((snapshot.ready > 0).then_some(id));
        table.count(&snapshot.name.namespace, 0, 1, snapshot.charged_bytes());
        table.snapshots.insert(id, Arc::new(snapshot));
    }

    /// Removes a snapshot and returns it.
    pub(crate) fn take_volume_snapshot(&mut self, id: &Uuid) -> Option<VolumeSnapshot> {
        let table = &mut self.volumes;
        let old = Arc::unwrap_or_clone(table.snapshots.remove(id)?);
        self.sum.remove(|| old.digest());
        table.count(&old.name.namespace, 0, -1, old.charged_bytes().wrapping_neg());
        table.snapshot_names.remove(&old.name);
        if let Some(entry) = index_entry(old.checkpoint.as_ref(), *id) {
            table.snapshot_checkpoints.remove(&entry);
        }
        table.damaged.remove(id);
        table.origins.remove(&(old.origin.volume, *id));
        table.ready.remove(id);
        self.meter_storage(&old.name.namespace, old.owner.as_ref(), old.charged_bytes().wrapping_neg());
        Some(old)
    }
}
