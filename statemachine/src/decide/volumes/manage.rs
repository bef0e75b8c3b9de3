//! Creating, resizing and deleting volumes.

use super::repairs::require_undamaged;
use crate::access::Amounts;
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::rejection::Rejection;
use crate::state::{Phase, Volume};
use crate::values::ids::Label;
use crate::volume::{
    DEFAULT_VOLUME_BYTES, MAX_VOLUMES, SnapshotName, VolumeEvent, VolumeId, VolumeKind, VolumeName,
    VolumeSubject, check_size, format_size,
};

impl Draft {
    pub(super) fn create_volume(
        &mut self,
        cause: &mut Cause,
        name: &VolumeName,
        size_bytes: Option<u64>,
        from: Option<&Label>,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        if name.kind != VolumeKind::Named {
            return Err(Rejection::invalid(
                "name",
                "must not end in .home, .disk or .machine, which belong to sandboxes",
            ));
        }
        if self.state().volume_named(name).is_some() {
            return Err(Rejection::VolumeExists(name.clone()));
        }
        let created = self.new_volume(&name.namespace, "size_bytes", size_bytes, from)?;
        let id = self.push_new_volume(cause, name.clone(), created, String::new(), context)?;
        Ok(self.volume_outcome(&id))
    }

    /// The event that creates an empty volume, or one from a snapshot of `namespace`. `size_field` names the size in errors.
    pub(super) fn new_volume(
        &self,
        namespace: &Label,
        size_field: &str,
        size_bytes: Option<u64>,
        from: Option<&Label>,
    ) -> Result<VolumeEvent, Rejection> {
        let size_bytes = size_bytes
            .map(check_size)
            .transpose()
            .map_err(|why| Rejection::invalid(size_field, why.to_string()))?;
        let Some(from) = from else {
            let size_bytes = size_bytes.unwrap_or(DEFAULT_VOLUME_BYTES);
            return Ok(VolumeEvent::Created { size_bytes, snapshot: None, head: None, cached_on: None });
        };
        let snapshot =
            self.snapshot_named(&SnapshotName { namespace: namespace.clone(), name: from.clone() })?;
        if snapshot.is_uploading() {
            return Err(Rejection::FailedPrecondition(format!(
                "snapshot {} is still being uploaded; try again when `sandkeeper volume snapshot list` shows it complete",
                snapshot.name
            )));
        }
        require_undamaged(&format!("snapshot {}", snapshot.name), snapshot.damage.as_ref())?;
        let min_bytes = snapshot.origin.size_bytes;
        if size_bytes.is_some_and(|size| size < min_bytes) {
            let text = format!("must be at least {}, the size of snapshot {from}", format_size(min_bytes));
            return Err(Rejection::invalid(size_field, text));
        }
        // Every agent has a ready snapshot, and none has an empty one.
        let on_one_agent = snapshot.ready == 0 && snapshot.checkpoint.is_some();
        Ok(VolumeEvent::Created {
            size_bytes: size_bytes.unwrap_or(min_bytes),
            snapshot: Some((snapshot.id, from.clone())),
            head: snapshot.checkpoint,
            cached_on: snapshot.origin.agent.filter(|_| on_one_agent),
        })
    }

    pub(super) fn push_new_volume(
        &mut self,
        cause: &mut Cause,
        name: VolumeName,
        created: VolumeEvent,
        reason: String,
        context: &mut dyn DecisionContext,
    ) -> Result<VolumeId, Rejection> {
        if self.state().volume_count() >= MAX_VOLUMES {
            return Err(Rejection::TooManyVolumes(format!("{MAX_VOLUMES} volumes")));
        }
        self.check_share(
            "volumes",
            self.state().volume_count() as u64 + 1,
            MAX_VOLUMES as u64,
            |namespace| self.state().stored_in(namespace).volumes,
        )?;
        let id = context.new_uuid();
        let subject = Subject::of_volume(VolumeSubject::Volume(id, name));
        self.push(cause, subject, 0, EventKind::Volume(Box::new(created)), reason);
        Ok(id)
    }

    pub(super) fn delete_volume(
        &mut self,
        cause: &mut Cause,
        name: &VolumeName,
    ) -> Result<Outcome, Rejection> {
        let volume = self.volume_named(name)?;
        self.require_free(&volume)?;
        self.change_volume(cause, &volume, VolumeEvent::Deleted, "");
        Ok(Outcome::Done)
    }

    /// Fails if a sandbox holds the volume.
    pub(super) fn require_free(&self, volume: &Volume) -> Result<(), Rejection> {
        let Some(holder) = self.holder_of(volume) else { return Ok(()) };
        let name = &holder.spec.name.name;
        let mut kinds = holder.spec.template.mounts().iter().map(|mount| mount.kind);
        let has_own = kinds.any(|kind| matches!(kind, VolumeKind::Home | VolumeKind::Disk));
        let advice = match (holder.status.phase, volume.name.kind) {
            (Phase::Terminating, _) => format!("wait until {name} is gone"),
            (_, VolumeKind::Named) if has_own => {
                format!("terminate {name} first, which deletes its home and disk")
            }
            (_, VolumeKind::Named) => format!("terminate {name} first"),
            _ => format!("it is deleted when {name} is terminated"),
        };
        Err(self.in_use(volume, &holder, advice))
    }

    /// Fails if a generation may write to the volume.
    pub(super) fn require_detached(&self, volume: &Volume) -> Result<(), Rejection> {
        let Some(holder) = self.holder_of(volume).filter(|_| volume.attached.is_some()) else {
            return Ok(());
        };
        let name = &holder.spec.name.name;
        let advice = match (
            volume.pinned_to().filter(|agent| self.state().is_lost(agent)),
            holder.status.phase,
        ) {
            (Some(agent), _) => format!(
                "it may still run on agent {agent}, which is lost; make sure that the agent is shut down and run \
                 `sandkeeper agents remove {agent} --fenced --discard-volumes`"
            ),
            (None, Phase::Stopping | Phase::Terminating) => format!("wait until {name} has stopped"),
            (None, _) => format!("stop {name} first"),
        };
        Err(self.in_use(volume, &holder, advice))
    }

    pub(super) fn resize_volume(
        &mut self,
        cause: &mut Cause,
        name: &VolumeName,
        size_bytes: u64,
    ) -> Result<Outcome, Rejection> {
        let size_bytes =
            check_size(size_bytes).map_err(|why| Rejection::invalid("size_bytes", why.to_string()))?;
        let volume = self.volume_named(name)?;
        let Some(growth) = size_bytes.checked_sub(volume.size_bytes) else {
            let old = format_size(volume.size_bytes);
            let new = format_size(size_bytes);
            let text = format!("volume {name} has {old} and cannot shrink to {new}");
            return Err(Rejection::invalid("size_bytes", text));
        };
        if growth == 0 {
            return Ok(self.volume_outcome(&volume.id));
        }
        let disk_bytes = (name.kind == VolumeKind::Disk).then_some(size_bytes);
        self.check_ceilings(&name.namespace, Amounts { disk_bytes, ..Amounts::default() })?;
        self.require_detached(&volume)?;
        if let Some(holder) =
            self.holder_of(&volume).filter(|holder| self.state().saved_memory(holder).is_some())
        {
            let advice = format!(
                "its saved memory depends on the size; stop {} first, which discards the memory; --keep-files keeps the rest",
                holder.spec.name.name
            );
            return Err(self.in_use(&volume, &holder, advice));
        }
        // Placement checks the disk space for an unpinned volume when it is next attached.
        if let Some(agent) = volume.pinned_to().and_then(|agent| self.state().agent(agent))
            && self.state().disk_of(agent).free < growth
        {
            return Err(Rejection::FailedPrecondition(format!(
                "volume {name} is pinned to agent {}, which has only {} MiB of free disk capacity; free some there, or \
                 wait until the volume is unpinned",
                agent.spec.agent_id,
                self.state().disk_of(agent).free >> 20
            )));
        }
        self.change_volume(cause, &volume, VolumeEvent::Resized { size_bytes }, "");
        Ok(self.volume_outcome(&volume.id))
    }
}
