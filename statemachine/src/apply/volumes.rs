//! Applies events to volumes and volume snapshots.

use sandkeeper_failpoints::{Bug, planted};

use super::subject_agent;
use crate::event::Header;
use crate::state::{Pin, State, Volume, VolumeSnapshot};
use crate::status::cause::{CauseKind, StatusCause};
use crate::values::ids::{SandboxId, Timestamp};
use crate::volume::{MAX_BROKEN_PINS, Mount, SnapshotEvent, VolumeEvent, VolumeKind, VolumeSubject};

impl State {
    pub(super) fn apply_to_volume(&mut self, header: &Header, event: &VolumeEvent, time: Timestamp) {
        let revision = self.revision;
        let Some(VolumeSubject::Volume(id, name)) = header.subject.volume.as_deref() else {
            panic!("event {revision} does not name its volume");
        };
        let mut volume = match (event, self.take_volume(id)) {
            (VolumeEvent::Created { size_bytes, snapshot, head, cached_on }, None) => Volume {
                id: *id,
                name: name.clone(),
                size_bytes: *size_bytes,
                created: time,
                snapshot: snapshot.clone(),
                holder: None,
                attached: None,
                pin: None,
                cached_on: cached_on.clone(),
                head: head.clone(),
                checkpoints: 0,
                checkpoint_requested: Timestamp(0),
                checkpoint_done: Timestamp(0),
                broken_pins: Vec::new(),
                vm_written: head.as_ref().and_then(|head| head.vm_written),
                memory: None,
                damage: None,
                discarded: None,
                owner: header.subject.owner.clone(),
                revision,
            },
            (VolumeEvent::Created { .. }, Some(_)) => panic!("volume {id} is created twice"),
            (_, Some(volume)) => volume,
            (_, None) => panic!("event {revision} refers to volume {id}, which does not exist"),
        };
        match event {
            VolumeEvent::Created { .. } => {}
            VolumeEvent::Attached { generation } => {
                let agent = subject_agent(header);
                assert!(volume.attached.is_none(), "volume {id} is attached twice");
                volume.attached = Some(*generation);
                let new = || Pin { agent: agent.clone(), since: time, attachment: time, used: false };
                let pin = volume.pin.get_or_insert_with(new);
                assert_eq!(pin.agent, *agent, "volume {id} is attached away from its pin");
                pin.attachment = time;
                let holder = volume.holder.as_ref().and_then(|holder| self.sandbox(holder));
                let is_vm = holder.is_some_and(|holder| holder.spec.template.has_vm_volumes());
                // The host writes the file system of a machine volume. The guest has only files in it.
                if is_vm && volume.name.kind != VolumeKind::Machine {
                    volume.vm_written = Some(());
                }
            }
            VolumeEvent::Detached { generation } => {
                assert_eq!(volume.attached, Some(*generation), "volume {id} has another attachment");
                volume.attached = None;
            }
            VolumeEvent::CheckpointRequested => volume.checkpoint_requested = time,
            VolumeEvent::Checkpointed { checkpoint, request } => {
                // A sandbox may write before it is ready, and so before it is reported as running.
                if checkpoint.is_some()
                    && let Some(pin) = &mut volume.pin
                {
                    pin.used = true;
                }
                volume.checkpoints += u64::from(checkpoint.is_some());
                volume.head = checkpoint.clone().or(volume.head);
                volume.checkpoint_done = volume.checkpoint_done.max(*request);
            }
            VolumeEvent::Unpinned => {
                unpin(&mut volume);
                volume.checkpoint_done = volume.checkpoint_requested;
            }
            VolumeEvent::PinBroken { .. } => {
                let since = unpin(&mut volume).since;
                if volume.broken_pins.len() == MAX_BROKEN_PINS {
                    volume.broken_pins.remove(0);
                }
                volume.broken_pins.push(since);
                // Open requests are dropped without being fulfilled.
                volume.checkpoint_requested = volume.checkpoint_done;
                volume.cached_on = None;
            }
            VolumeEvent::Resized { size_bytes } => volume.size_bytes = *size_bytes,
            VolumeEvent::MemorySaved(memory) => volume.memory = Some(memory.clone()),
            VolumeEvent::MemoryDiscarded => volume.memory = None,
            VolumeEvent::Emptied => {
                assert!(volume.attached.is_none(), "volume {id} is emptied while it is attached");
                volume.pin = None;
                volume.head = None;
                volume.cached_on = None;
                volume.damage = None;
                volume.discarded = None;
            }
            VolumeEvent::FilesDiscarded => volume.discarded = Some(()),
            VolumeEvent::HeadChanged(change) => {
                volume.head = change.replacement().cloned().or(volume.head);
                volume.damage = change.damage().cloned();
            }
            VolumeEvent::Deleted => {
                assert!(volume.holder.is_none(), "volume {id} is deleted while a sandbox holds it");
                return;
            }
        }
        volume.revision = revision;
        self.put_volume(volume);
    }

    pub(super) fn apply_to_snapshot(&mut self, header: &Header, event: &SnapshotEvent, time: Timestamp) {
        let revision = self.revision;
        let Some(VolumeSubject::Snapshot(id, name)) = header.subject.volume.as_deref() else {
            panic!("event {revision} does not name its snapshot");
        };
        let snapshot = match (event.clone(), self.take_volume_snapshot(id)) {
            (SnapshotEvent::Created { origin, checkpoint, ready }, None) => VolumeSnapshot {
                id: *id,
                name: name.clone(),
                created: time,
                origin,
                checkpoint,
                ready,
                damage: None,
                owner: header.subject.owner.clone(),
                revision,
            },
            (SnapshotEvent::Created { .. }, Some(_)) => panic!("snapshot {id} is created twice"),
            (SnapshotEvent::ReadyChanged { ready }, Some(old)) => VolumeSnapshot { ready, revision, ..old },
            (SnapshotEvent::Salvaged(checkpoint), Some(old)) => {
                // The copy of that broken pin is preserved now, so it needs no further salvage.
                if let Some(mut volume) = self.take_volume(&old.origin.volume) {
                    volume.broken_pins.retain(|pin| Some(*pin) != old.origin.salvaged_pin);
                    self.put_volume(volume);
                }
                VolumeSnapshot { checkpoint: Some(checkpoint), revision, ..old }
            }
            (SnapshotEvent::CheckpointChanged(change), Some(old)) => VolumeSnapshot {
                checkpoint: change.replacement().cloned().or(old.checkpoint),
                damage: change.damage().cloned(),
                revision,
                ..old
            },
            (SnapshotEvent::Deleted, Some(_)) => return,
            (_, None) => panic!("event {revision} refers to snapshot {id}, which does not exist"),
        };
        self.put_volume_snapshot(snapshot);
    }

    /// A new sandbox holds its volumes.
    pub(super) fn hold_volumes(&mut self, sandbox: &SandboxId, mounts: &[Mount]) {
        self.change_volumes(mounts, |volume| {
            assert!(
                volume.holder.is_none() || planted(Bug::AttachNotExclusive),
                "volume {} is held twice",
                volume.id
            );
            volume.holder = Some(sandbox.clone());
        });
    }

    /// A removed sandbox no longer holds its volumes.
    pub(super) fn release_volumes(&mut self, sandbox: &SandboxId, mounts: &[Mount]) {
        self.change_volumes(mounts, |volume| {
            if volume.holder.as_ref() == Some(sandbox) {
                volume.holder = None;
            }
        });
    }

    /// A sandbox has run, so its agent has a copy of each of its volumes, and saved memory no longer matches them.
    pub(super) fn mark_pins_used(&mut self, mounts: &[Mount]) {
        self.change_volumes(mounts, |volume| {
            volume.memory = None;
            if let Some(pin) = &mut volume.pin {
                pin.used = true;
                volume.cached_on = Some(pin.agent.clone());
            }
        });
    }

    /// Discards the saved memory in a backup of every sandbox with a pinned volume, which may have been written since.
    pub(super) fn discard_pinned_memory(&mut self) {
        let holders = self.volumes().filter(|volume| volume.memory.is_some());
        let holders = holders.filter_map(|volume| self.sandbox(volume.holder.as_ref()?));
        let pinned = holders.filter(|holder| self.volumes_of(holder).any(|volume| volume.pin.is_some()));
        for sandbox in pinned.cloned().collect::<Vec<_>>() {
            self.change_volumes(sandbox.spec.template.mounts(), |volume| volume.memory = None);
            self.change_sandbox(&sandbox.id, |sandbox| {
                let status = &mut sandbox.record_mut().status;
                if status.suspension.is_some() {
                    status.suspension = None;
                    "its memory was discarded, because its volumes may be newer than the backup"
                        .clone_into(&mut status.reason);
                    if let Some(cause) =
                        status.recorded_cause.as_mut().filter(|cause| cause.kind != CauseKind::Idle)
                    {
                        *cause = StatusCause::default();
                    }
                }
            });
        }
    }

    fn change_volumes(&mut self, mounts: &[Mount], change: impl Fn(&mut Volume)) {
        for Mount { volume: id, .. } in mounts {
            let Some(mut volume) = self.take_volume(id) else {
                assert!(planted(Bug::AttachNotExclusive), "a sandbox has volume {id}, which does not exist");
                continue;
            };
            change(&mut volume);
            self.put_volume(volume);
        }
    }
}

fn unpin(volume: &mut Volume) -> Pin {
    assert!(volume.attached.is_none(), "volume {} is unpinned while it is attached", volume.id);
    volume.pin.take().expect("only a pinned volume is unpinned")
}
