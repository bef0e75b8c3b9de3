//! Creating and deleting volume snapshots.

use uuid::Uuid;

use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::rejection::Rejection;
use crate::state::VolumeSnapshot;
use crate::values::ids::{AgentId, Label};
use crate::volume::{
    MAX_READY_CLONES, MAX_READY_SNAPSHOTS, MAX_VOLUME_SNAPSHOTS, SnapshotEvent, SnapshotName, SnapshotOrigin,
    VolumeName, VolumeSubject,
};

impl Draft {
    pub(super) fn snapshot_named(&self, name: &SnapshotName) -> Result<VolumeSnapshot, Rejection> {
        let found = self.state().volume_snapshot_named(name);
        let found = found.filter(|snapshot| self.reaches(&name.namespace, snapshot.owner.as_ref()));
        found.cloned().ok_or_else(|| Rejection::SnapshotNotFound(name.clone()))
    }

    pub(super) fn push_snapshot(
        &mut self,
        cause: &mut Cause,
        id: Uuid,
        name: &SnapshotName,
        agent: Option<&AgentId>,
        event: SnapshotEvent,
        reason: String,
    ) {
        let previous = self.state().volume_snapshot(&id).map_or(0, |snapshot| snapshot.revision);
        let subject = Subject::of_volume(VolumeSubject::Snapshot(id, name.clone()));
        let subject = Subject { agent: agent.cloned(), ..subject };
        self.push(cause, subject, previous, EventKind::VolumeSnapshot(Box::new(event)), reason);
    }

    pub(super) fn create_snapshot(
        &mut self,
        cause: &mut Cause,
        volume: &VolumeName,
        name: &Label,
        ready: Option<u32>,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let name = SnapshotName { namespace: volume.namespace.clone(), name: name.clone() };
        let existing = self.state().volume_snapshot_named(&name).cloned();
        if let Some(ready) = ready.filter(|ready| *ready > 0) {
            if ready > MAX_READY_CLONES {
                return Err(Rejection::invalid(
                    "ready",
                    format!("must be at most {MAX_READY_CLONES}, is {ready}"),
                ));
            }
            if self.state().ready_snapshots().filter(|other| other.name != name).count()
                >= MAX_READY_SNAPSHOTS
            {
                return Err(Rejection::TooManyVolumes(format!(
                    "{MAX_READY_SNAPSHOTS} snapshots with ready clones"
                )));
            }
        }
        // Creating a snapshot of the same volume again changes only its number of ready clones.
        if let Some(existing) = &existing {
            if !self.reach.includes(existing.owner.as_ref()) {
                return Err(Rejection::SnapshotExists { name, volume: "somebody else's volume".to_owned() });
            }
            let origin = existing.origin.volume_name.short();
            if existing.origin.volume_name != *volume {
                return Err(Rejection::SnapshotExists { name, volume: format!("volume {origin}") });
            }
            if self.state().volume_named(volume).is_some_and(|now| now.id != existing.origin.volume) {
                return Err(Rejection::SnapshotExists {
                    name,
                    volume: format!("an earlier volume named {origin}"),
                });
            }
            if let Some(ready) = ready.filter(|ready| *ready != existing.ready) {
                let event = SnapshotEvent::ReadyChanged { ready };
                self.push_snapshot(cause, existing.id, &name, None, event, String::new());
            }
        } else {
            let volume = self.volume_named(volume)?;
            let checkpoint = self.head_to_copy(&volume)?;
            if self.state().volume_snapshot_count() >= MAX_VOLUME_SNAPSHOTS {
                return Err(Rejection::TooManyVolumes(format!("{MAX_VOLUME_SNAPSHOTS} volume snapshots")));
            }
            let total = self.state().volume_snapshot_count() as u64 + 1;
            self.check_share("volume snapshots", total, MAX_VOLUME_SNAPSHOTS as u64, |namespace| {
                self.state().stored_in(namespace).snapshots
            })?;
            let origin = SnapshotOrigin {
                volume: volume.id,
                volume_name: volume.name,
                size_bytes: volume.size_bytes,
                agent: volume.cached_on,
                salvaged_pin: None,
            };
            let event = SnapshotEvent::Created { origin, checkpoint, ready: ready.unwrap_or(0) };
            self.push_snapshot(cause, context.new_uuid(), &name, None, event, String::new());
        }
        Ok(Outcome::VolumeSnapshot {
            snapshot: Box::new(self.snapshot_named(&name)?),
            existed: existing.is_some(),
        })
    }

    pub(super) fn delete_snapshot(
        &mut self,
        cause: &mut Cause,
        name: &SnapshotName,
    ) -> Result<Outcome, Rejection> {
        let snapshot = self.snapshot_named(name)?;
        if let Some(volume) = self.state().volumes_derived_from(snapshot.id).next() {
            return Err(Rejection::SnapshotInUse { name: name.clone(), volume: volume.name.short() });
        }
        // A live agent would offer the copy again at once.
        let uploader = snapshot.origin.agent.as_ref().filter(|_| snapshot.is_uploading());
        if let Some(agent) = uploader.filter(|agent| !self.state().is_lost(agent)) {
            return Err(Rejection::FailedPrecondition(format!(
                "agent {agent} is still uploading snapshot {name}; delete it when the upload is complete"
            )));
        }
        self.push_snapshot(cause, snapshot.id, name, uploader, SnapshotEvent::Deleted, String::new());
        Ok(Outcome::Done)
    }
}
