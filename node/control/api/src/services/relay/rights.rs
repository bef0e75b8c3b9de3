//! What an agent may read and write in the volume store. Pure.
//!
//! Only the state counts. An agent's plan also depends on its inventory, in which it can claim a copy of any volume.

use sandkeeper_control_wire::stored;
use sandkeeper_statemachine::{AgentId, Reference, State, Volume, VolumeName, VolumeSnapshot};
use sandkeeper_store::{CheckpointRef, Label, Rights, Target};
use uuid::Uuid;

/// The rights of an agent in one call.
pub(super) struct AgentRights {
    state: State,
    agent: AgentId,
    /// The checkpoint of the call, if the state refers to it.
    pub checkpoint: Option<CheckpointRef>,
    may_read: bool,
    /// The open repair of that checkpoint, if the agent may read it.
    repair: Option<Uuid>,
}

impl AgentRights {
    pub(super) fn new(state: State, agent: AgentId, checkpoint: CheckpointRef) -> Self {
        // These include an adopted copy, so a download continues when its checkpoint gets another name.
        let references = || {
            state.references_to(&checkpoint.name).filter(|found| found.checkpoint.digest == checkpoint.digest)
        };
        let is_known = references().next().is_some();
        let may_read = is_known
            && (state.volumes_pinned_to(&agent).any(|volume| starts_from(&state, volume, &checkpoint))
                || references().any(|found| is_entrusted(&state, &agent, &found)));
        let repair = if may_read && state.damaged_count() > 0 {
            references().filter(|found| !found.is_pinned).find_map(|found| Some(found.damage?.repair))
        } else {
            None
        };
        Self { state, agent, checkpoint: is_known.then_some(checkpoint), may_read, repair }
    }

    fn volume(&self, upload: Target) -> Option<&Volume> {
        self.state.volume(&upload.owner).filter(|volume| {
            volume.pinned_to() == Some(&self.agent) && upload.sequence == volume.checkpoints + 1
        })
    }

    fn salvage(&self, upload: Target) -> Option<&VolumeSnapshot> {
        self.state.volume_snapshot(&upload.owner).filter(|snapshot| {
            snapshot.is_uploading()
                && snapshot.origin.agent.as_ref() == Some(&self.agent)
                && upload.sequence == 1
        })
    }

    fn repaired(&self, upload: Target) -> Option<&CheckpointRef> {
        self.checkpoint.as_ref().filter(|_| self.repair == Some(upload.owner) && upload.sequence == 1)
    }
}

/// Whether the checkpoint is the volume's head, or the snapshot that it was created from.
fn starts_from(state: &State, volume: &Volume, checkpoint: &CheckpointRef) -> bool {
    let source = volume.snapshot.as_ref().and_then(|(id, _)| state.volume_snapshot(id)?.checkpoint.as_ref());
    volume.head.iter().chain(source).any(|own| own.name == checkpoint.name && own.digest == checkpoint.digest)
}

/// Whether the agent has the volume or had it last, has made the snapshot, or keeps clones of it ready.
fn is_entrusted(state: &State, agent: &AgentId, found: &Reference<'_>) -> bool {
    let agent = Some(agent);
    state
        .volume(&found.volume)
        .is_some_and(|volume| volume.pinned_to() == agent || volume.cached_on.as_ref() == agent)
        || state
            .volume_snapshot(&found.id)
            .is_some_and(|snapshot| snapshot.ready > 0 || snapshot.origin.agent.as_ref() == agent)
}

impl Rights for AgentRights {
    fn agent(&self) -> &str {
        self.agent.as_str()
    }

    fn readable(&self) -> Option<&CheckpointRef> {
        self.checkpoint.as_ref().filter(|_| self.may_read)
    }

    fn may_write(&self, upload: Target) -> bool {
        self.state.cluster().is_some_and(|cluster| cluster.id == upload.cluster)
            && (self.volume(upload).is_some()
                || self.salvage(upload).is_some()
                || self.repaired(upload).is_some())
    }

    fn image_bytes(&self, upload: Target) -> u64 {
        let repaired =
            self.repaired(upload).and_then(|damaged| self.state.references_to(&damaged.name).next());
        self.volume(upload)
            .map(|volume| volume.size_bytes)
            .or_else(|| self.salvage(upload).map(|salvage| salvage.origin.size_bytes))
            .or_else(|| repaired.map(|found| found.checkpoint.size_bytes))
            .unwrap_or_default()
    }

    fn parent(&self, upload: Target) -> Option<CheckpointRef> {
        match self.volume(upload) {
            Some(volume) => volume.head.as_ref().map(stored),
            None => self.repaired(upload).cloned(),
        }
    }

    fn may_label(&self, upload: Target, label: &Label) -> bool {
        let names =
            |id: Uuid, name: &VolumeName| label.volume == id && label.namespace == name.namespace.as_str();
        self.volume(upload).is_some_and(|volume| names(volume.id, &volume.name))
            || self
                .salvage(upload)
                .is_some_and(|salvage| names(salvage.origin.volume, &salvage.origin.volume_name))
            || self.repaired(upload).is_some_and(|damaged| {
                self.state.references_to(&damaged.name).any(|found| names(found.volume, found.volume_name))
            })
    }
}
