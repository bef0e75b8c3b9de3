//! The volumes, snapshots and checkpoints according to the history. The model shares no code with the product.

use std::collections::{BTreeMap, HashMap};

use sandkeeper_client::v1::{self, EventType};
use sandkeeper_store::CheckpointRef;

use super::damage::Reports;
use super::write_log::Run;
use crate::chaos::violation::{Breach, Invariant};

/// An event that matters for the data of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The volume begins with a checkpoint, or falls back to it because its pin is broken. `None`: it is empty.
    Based(Option<String>),
    /// The volume is attached to `SANDBOX_ID.GENERATION.KIND`.
    Attached(String),
    /// This checkpoint is recorded as the volume's newest.
    Checkpointed(String),
    /// The volume is unpinned with this final checkpoint.
    Unpinned(Option<String>),
}

/// A volume, which may be deleted.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The agent to which it is pinned.
    pub pin: Option<String>,
    /// The revision at which its last pin began.
    pub pinned_at: u64,
    /// Its steps, with their revisions.
    pub steps: Vec<(u64, Step)>,
    size_bytes: u64,
    is_home: bool,
    /// The sandbox and generation to which it is attached.
    attached: Option<(String, u64)>,
    last_agent: Option<String>,
    /// The name of its newest checkpoint.
    head: Option<String>,
    /// The revision that recorded its newest checkpoint.
    head_at: u64,
}

impl Volume {
    /// Its attachments, oldest first.
    pub fn writers(&self) -> impl Iterator<Item = &str> {
        self.steps.iter().filter_map(|(_, step)| match step {
            Step::Attached(writer) => Some(writer.as_str()),
            _ => None,
        })
    }
}

/// A checkpoint that the history has recorded.
#[derive(Clone, Debug)]
pub struct Recorded {
    /// The name of its manifest.
    pub name: String,
    /// The digest of its manifest.
    pub digest: String,
    /// The revision that removed the last reference to it.
    pub dropped: Option<u64>,
    /// Its upload began after this revision. 0 if the history does not show that.
    pub uploaded_after: u64,
    references: u32,
}

impl Recorded {
    /// What the store needs to read it.
    pub fn reference(&self) -> CheckpointRef {
        CheckpointRef { name: self.name.clone(), digest: self.digest.clone() }
    }
}

/// How often rarer things happened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Attachments on another agent than the volume's previous one.
    pub moves: u64,
    /// Volumes that began with a checkpoint.
    pub clones: u64,
    /// Broken pins.
    pub broken_pins: u64,
}

/// The state at the newest revision.
#[derive(Clone, Debug, Default)]
pub struct Model {
    /// All volumes that ever existed, by id.
    pub volumes: BTreeMap<String, Volume>,
    /// All checkpoints, oldest first.
    pub checkpoints: Vec<Recorded>,
    /// Counts for the report.
    pub counts: Counts,
    /// The agent of each attachment.
    pub agents: HashMap<String, String>,
    /// The damage in the store that events have reported.
    pub damage: Reports,
    /// The index of each checkpoint, by name.
    indexes: HashMap<String, usize>,
    /// The name and checkpoint of each snapshot, oldest first.
    snapshots: Vec<(String, Option<String>)>,
}

impl Model {
    /// The names of the snapshots, oldest first.
    pub fn snapshot_names(&self) -> Vec<String> {
        self.snapshots.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Whether a run was on this agent.
    pub fn ran_on(&self, run: &Run, agent: &str) -> bool {
        self.agents.get(run.writer()).is_some_and(|found| found == agent)
    }

    /// A checkpoint, by name.
    pub fn checkpoint(&self, name: &str) -> Option<&Recorded> {
        self.indexes.get(name).map(|index| &self.checkpoints[*index])
    }

    /// The id of each volume and the name of each snapshot that refers to a checkpoint, with that checkpoint.
    pub fn referrers(&self) -> impl Iterator<Item = (&str, &Recorded)> {
        let volumes = self.volumes.iter().map(|(id, volume)| (id, &volume.head));
        let snapshots = self.snapshots.iter().map(|(name, checkpoint)| (name, checkpoint));
        volumes
            .chain(snapshots)
            .filter_map(|(id, name)| Some((id.as_str(), self.checkpoint(name.as_ref()?)?)))
    }

    /// The agent to which a volume is pinned, and the bytes that it takes there.
    pub fn pinned(&self, volume_id: &str) -> Option<(String, u64)> {
        let volume = self.volumes.get(volume_id)?;
        Some((volume.pin.clone()?, volume.size_bytes))
    }

    /// Applies an event about a snapshot.
    pub fn apply_snapshot(&mut self, event: &v1::Event, told: &v1::VolumeSnapshot) {
        if event.r#type() == EventType::VolumeSnapshotCreated {
            self.snapshots.push((told.name.clone(), None));
        }
        let Some(index) = self.snapshots.iter().position(|(name, _)| *name == told.name) else { return };
        if event.changed.iter().any(|field| field == "damage") {
            let checkpoint = self.snapshots[index].1.clone();
            match told.damage.as_str() {
                "" => self.damage.repaired(event.revision, &told.name, checkpoint, None),
                text => self.damage.reported(event.revision, &told.name, text),
            }
        }
        let replaced = if event.r#type() == EventType::VolumeSnapshotDeleted {
            self.snapshots.remove(index).1
        } else {
            let new = self.refer(told.checkpoint.as_ref(), 0);
            let old = new.clone().and_then(|name| self.snapshots[index].1.replace(name));
            if old.is_some() {
                self.damage.repaired(event.revision, &told.name, new, old.clone());
            }
            old
        };
        self.unrefer(replaced, event.revision);
    }

    /// Applies an event about a volume. `holds` says whether a generation of a sandbox is unreleased.
    ///
    /// # Errors
    /// If the event allows two writers.
    pub fn apply(
        &mut self,
        event: &v1::Event,
        told: &v1::Volume,
        holds: impl Fn(&str, u64) -> bool,
    ) -> Result<(), Breach> {
        let (id, revision) = (&told.volume_id, event.revision);
        let mut volume = self.volumes.remove(id).unwrap_or_default();
        let conflict = conflict(event, &volume, holds);
        // An agent begins an upload only when it knows the pin and the previous checkpoint.
        let is_upload = event.r#type() == EventType::VolumeCheckpointed;
        let uploaded_after = if is_upload { volume.pinned_at.max(volume.head_at) } else { 0 };
        let mut replaced = None;
        if let Some(checkpoint) = self.refer(told.last_checkpoint.as_ref(), uploaded_after) {
            if event.r#type() != EventType::VolumeCreated {
                volume.steps.push((revision, Step::Checkpointed(checkpoint.clone())));
            }
            (replaced, volume.head_at) = (volume.head.replace(checkpoint), revision);
            self.unrefer(replaced.clone(), revision);
        }
        match event.r#type() {
            EventType::VolumeCreated => {
                (volume.size_bytes, volume.is_home) = (told.size_bytes, told.kind() == v1::VolumeKind::Home);
                self.counts.clones += u64::from(volume.head.is_some());
                volume.steps.push((revision, Step::Based(volume.head.clone())));
            }
            EventType::VolumeAttached => {
                let kind = if volume.is_home { "home" } else { "named" };
                let writer = format!("{}.{}.{kind}", event.sandbox_id, event.generation);
                self.agents.insert(writer.clone(), event.agent_id.clone());
                volume.steps.push((revision, Step::Attached(writer)));
                volume.attached = Some((event.sandbox_id.clone(), event.generation));
                if volume.pin.replace(event.agent_id.clone()).is_none() {
                    volume.pinned_at = revision;
                }
                let previous = volume.last_agent.replace(event.agent_id.clone());
                self.counts.moves += u64::from(previous.is_some_and(|agent| agent != event.agent_id));
            }
            EventType::VolumeDetached => volume.attached = None,
            EventType::VolumeUnpinned => {
                volume.pin = None;
                volume.steps.push((revision, Step::Unpinned(volume.head.clone())));
            }
            EventType::VolumePinBroken => {
                volume.pin = None;
                self.counts.broken_pins += 1;
                volume.steps.push((revision, Step::Based(volume.head.clone())));
            }
            EventType::VolumeDamaged => self.damage.reported(revision, id, &told.damage),
            EventType::VolumeRepaired => self.damage.repaired(revision, id, volume.head.clone(), replaced),
            EventType::VolumeResized => volume.size_bytes = told.size_bytes,
            EventType::VolumeUpdated if event.changed == ["emptied"] => {
                volume.pin = None;
                self.unrefer(volume.head.take(), revision);
                volume.steps.push((revision, Step::Based(None)));
            }
            EventType::VolumeDeleted => {
                volume.pin = None;
                self.unrefer(volume.head.take(), revision);
            }
            _ => {}
        }
        self.volumes.insert(id.clone(), volume);
        conflict.map_or(Ok(()), |what| Err(Breach::new(Invariant::OneWriter, event, what)))
    }

    /// Adds a reference to a checkpoint, and returns its name.
    fn refer(&mut self, checkpoint: Option<&v1::Checkpoint>, uploaded_after: u64) -> Option<String> {
        let v1::Checkpoint { name, digest, .. } = checkpoint?.clone();
        let index = *self.indexes.entry(name.clone()).or_insert_with(|| {
            let name = name.clone();
            self.checkpoints.push(Recorded { name, digest, dropped: None, uploaded_after, references: 0 });
            self.checkpoints.len() - 1
        });
        self.checkpoints[index].references += 1;
        self.checkpoints[index].dropped = None;
        Some(name)
    }

    fn unrefer(&mut self, name: Option<String>, revision: u64) {
        let Some(index) = name.and_then(|name| self.indexes.get(&name)) else { return };
        let checkpoint = &mut self.checkpoints[*index];
        checkpoint.references -= 1;
        checkpoint.dropped = (checkpoint.references == 0).then_some(revision);
    }
}

/// Why the event allows two writers, if it does.
fn conflict(event: &v1::Event, volume: &Volume, holds: impl Fn(&str, u64) -> bool) -> Option<String> {
    use EventType::{VolumeAttached, VolumeDeleted, VolumeDetached, VolumePinBroken, VolumeUnpinned};
    match (event.r#type(), &volume.attached) {
        (VolumeAttached | VolumeUnpinned | VolumePinBroken | VolumeDeleted, Some((sandbox, generation))) => {
            Some(format!("it is still attached to generation {generation} of {sandbox}"))
        }
        (VolumeAttached, None) => {
            let other = volume.pin.as_ref().filter(|pin| **pin != event.agent_id);
            other.map(|pin| format!("it is attached on {}, but pinned to {pin}", event.agent_id))
        }
        (VolumeDetached, Some((sandbox, generation))) if holds(sandbox, *generation) => {
            Some(format!("generation {generation} of {sandbox} is not released, and may still write"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_dropped_with_its_last_reference() {
        let checkpoint = |name: &str| Some(v1::Checkpoint { name: name.into(), ..v1::Checkpoint::default() });
        let event =
            |revision, kind: EventType| v1::Event { revision, r#type: kind.into(), ..Default::default() };
        let volume = |name| v1::Volume { last_checkpoint: checkpoint(name), ..v1::Volume::default() };
        let snapshot =
            v1::VolumeSnapshot { checkpoint: checkpoint("first"), ..v1::VolumeSnapshot::default() };
        let dropped = |model: &Model| model.checkpoints.iter().map(|found| found.dropped).collect::<Vec<_>>();

        let mut model = Model::default();
        model.apply(&event(1, EventType::VolumeCreated), &volume("first"), |_, _| false).unwrap();
        model.apply_snapshot(&event(2, EventType::VolumeSnapshotCreated), &snapshot);
        model.apply(&event(3, EventType::VolumeCheckpointed), &volume("second"), |_, _| false).unwrap();
        assert_eq!(dropped(&model), [None, None]);
        model.apply_snapshot(&event(4, EventType::VolumeSnapshotDeleted), &v1::VolumeSnapshot::default());
        model.apply(&event(5, EventType::VolumeDeleted), &v1::Volume::default(), |_, _| false).unwrap();
        assert_eq!(dropped(&model), [Some(4), Some(5)]);
    }
}
