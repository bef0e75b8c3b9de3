//! The volumes of a virtual machine. The host mounts only its machine volume, and the others are raw disks.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::{try_join, try_join_all};
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind, VolumeSpec};
use sandkeeper_volumes::{MountError, Volumes};

use super::{SandboxVolumes, outcome};
use crate::runtime::CreateError;
use crate::runtime::waiting::Waiting;

/// The volumes of one virtual machine. Only root can follow these paths.
#[derive(Clone, Debug, Default)]
pub(in crate::runtime) struct VmVolumes {
    /// The top directory of its machine volume. `None`: it has no volumes.
    pub(in crate::runtime) machine: Option<PathBuf>,
    /// Its other volumes, in mount order.
    pub(in crate::runtime) disks: Vec<RawDisk>,
}

/// A volume whose file system only the guest may read.
#[derive(Clone, Debug)]
pub(in crate::runtime) struct RawDisk {
    pub(in crate::runtime) spec: VolumeSpec,
    pub(in crate::runtime) image: PathBuf,
}

impl SandboxVolumes {
    /// Like [`Self::admit`], for a virtual machine.
    pub(in crate::runtime) fn admit_vm(&self, spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        if !spec.volumes.is_empty() && spec.volume(VolumeKind::Machine).is_none() {
            let reason = "a virtual machine with volumes needs a machine volume; upgrade the control nodes";
            return Err(reason.into());
        }
        self.admit(spec)
    }

    /// Holds and attaches all volumes of a virtual machine. After a failure, none is held.
    pub(in crate::runtime) async fn attach_all(
        &self,
        spec: &SandboxSpec,
        waiting: &Waiting,
    ) -> Result<VmVolumes, CreateError> {
        let Some(machine) = spec.volume(VolumeKind::Machine) else {
            return self.admit_vm(spec).map(|()| VmVolumes::default()).map_err(CreateError::from);
        };
        let manager = self.required_manager().map_err(CreateError::here)?;
        let hold = self.hold(spec);
        let attach = |volume: VolumeSpec| async move {
            let attaching = manager.attach_raw(&volume.volume_id, volume.attachment);
            let image = outcome(&volume, waiting.unless_given_up(&spec.sandbox_id, attaching).await)?;
            Ok::<_, CreateError>(RawDisk { spec: volume, image })
        };
        let mut disks = spec.volumes.clone();
        disks.retain(|volume| volume.kind != VolumeKind::Machine);
        let disks = try_join_all(disks.into_iter().map(attach));
        let (machine, disks) = try_join(mount_machine(manager, spec, machine, waiting), disks).await?;
        hold.keep();
        Ok(VmVolumes { machine: Some(machine), disks })
    }

    /// Sets the hook that makes a sandbox's guest sync before one of its disks is checkpointed. The manager bounds
    /// its time. Only the first call has an effect.
    pub(in crate::runtime) fn on_checkpoint<F: Future<Output = ()> + Send + 'static>(
        &self,
        sync: impl Fn(String) -> F + Send + Sync + 'static,
    ) {
        let Some(manager) = self.manager() else { return };
        let held = Arc::clone(&self.held);
        manager.on_checkpoint(move |volume_id, attachment| {
            let is_checkpointed =
                |volume: &VolumeSpec| volume.volume_id == volume_id && volume.attachment == attachment;
            let user = held
                .lock()
                .iter()
                .find_map(|(id, volumes)| volumes.iter().any(is_checkpointed).then(|| id.clone()));
            let syncing = user.map(&sync);
            async move {
                if let Some(syncing) = syncing {
                    syncing.await;
                }
            }
        });
    }
}

async fn mount_machine(
    manager: &Volumes,
    spec: &SandboxSpec,
    volume: &VolumeSpec,
    waiting: &Waiting,
) -> Result<PathBuf, CreateError> {
    let mounting = manager.mount(&volume.volume_id, volume.attachment);
    match waiting.unless_given_up(&spec.sandbox_id, mounting).await {
        Some(Err(MountError::Volume(error))) if spec.restore.is_some() => {
            Err(CreateError::MemoryLost(format!("the saved memory is damaged or missing: {error}")))
        }
        result => Ok(outcome(volume, result)?.path),
    }
}
