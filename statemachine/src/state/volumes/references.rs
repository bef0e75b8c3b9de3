//! The references of volumes and snapshots to checkpoints. Several can name one checkpoint.

use imbl::OrdSet;
use uuid::Uuid;

use crate::state::{State, Volume, VolumeSnapshot};
use crate::volume::{Checkpoint, Damage, SnapshotName, VolumeId, VolumeName, checkpoint_key};

/// The head of a volume, or the checkpoint of a snapshot.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Reference<'a> {
    /// The id of the volume or snapshot.
    pub id: Uuid,
    /// The name of the snapshot. None for a head.
    pub snapshot: Option<&'a SnapshotName>,
    /// The volume, or the one that the snapshot was taken from.
    pub volume: VolumeId,
    /// The name of that volume.
    pub volume_name: &'a VolumeName,
    /// The checkpoint.
    pub checkpoint: &'a Checkpoint,
    /// Its recorded damage.
    pub damage: Option<&'a Damage>,
    /// It is a head that was made under the current pin. Only a new checkpoint from that agent may replace it, because
    /// the agent could not tell that its copy descends from a replacement.
    pub is_pinned: bool,
    /// It is the checkpoint of a salvage snapshot.
    pub is_salvage: bool,
}

impl<'a> Reference<'a> {
    fn of_volume(volume: &'a Volume) -> Option<Self> {
        let checkpoint = volume.head.as_ref()?;
        Some(Self {
            id: volume.id,
            snapshot: None,
            volume: volume.id,
            volume_name: &volume.name,
            checkpoint,
            damage: volume.damage.as_ref(),
            is_pinned: volume.pin.as_ref().is_some_and(|pin| pin.since <= checkpoint.time),
            is_salvage: false,
        })
    }

    fn of_snapshot(snapshot: &'a VolumeSnapshot) -> Option<Self> {
        Some(Self {
            id: snapshot.id,
            snapshot: Some(&snapshot.name),
            volume: snapshot.origin.volume,
            volume_name: &snapshot.origin.volume_name,
            checkpoint: snapshot.checkpoint.as_ref()?,
            damage: snapshot.damage.as_ref(),
            is_pinned: false,
            is_salvage: snapshot.origin.salvaged_pin.is_some(),
        })
    }
}

impl State {
    /// The reference of the volume or snapshot with this id. None if it has no checkpoint.
    pub fn reference(&self, id: &Uuid) -> Option<Reference<'_>> {
        match self.volume(id) {
            Some(volume) => Reference::of_volume(volume),
            None => Reference::of_snapshot(self.volume_snapshot(id)?),
        }
    }

    /// All references: those of snapshots, and then those of volumes, each by name.
    pub fn references(&self) -> impl Iterator<Item = Reference<'_>> {
        let snapshots = self.volume_snapshots().filter_map(Reference::of_snapshot);
        snapshots.chain(self.volumes().filter_map(Reference::of_volume))
    }

    /// The references to the checkpoint with this name, or to another cluster's copy of it. Snapshots come first.
    pub fn references_to<'a>(&'a self, name: &str) -> impl Iterator<Item = Reference<'a>> + use<'a> {
        let ids = ids_in(&self.volumes.snapshot_checkpoints, name).chain(ids_in(&self.volumes.heads, name));
        ids.filter_map(|id| self.reference(id))
    }

    /// The references that have damage.
    pub fn damaged_references(&self) -> impl Iterator<Item = Reference<'_>> {
        self.volumes.damaged.iter().filter_map(|id| self.reference(id))
    }

    /// How many volumes and snapshots have damage.
    pub fn damaged_count(&self) -> usize {
        self.volumes.damaged.len()
    }

    /// A reference that a report of damage to this checkpoint would change.
    pub fn unreported(&self, name: &str) -> Option<Reference<'_>> {
        self.references_to(name).find(|found| found.checkpoint.name == name && found.damage.is_none())
    }

    /// A reference to this checkpoint that the repair with this id can replace.
    pub fn awaiting_repair(&self, name: &str, repair: Uuid) -> Option<Reference<'_>> {
        self.references_to(name).find(|found| {
            found.checkpoint.name == name
                && !found.is_pinned
                && found.damage.is_some_and(|damage| damage.repair == repair)
        })
    }
}

fn ids_in<'a>(index: &'a OrdSet<(String, Uuid)>, name: &str) -> impl Iterator<Item = &'a Uuid> + use<'a> {
    let key = checkpoint_key(name);
    index.range((key.to_owned(), Uuid::nil())..=(key.to_owned(), Uuid::max())).map(|(_, id)| id)
}
