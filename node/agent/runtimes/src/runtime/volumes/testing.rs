//! Plays the leader's part of the volume protocol for the tests of the runtimes.

use std::path::{Path, PathBuf};

use sandkeeper_agent_base::spec::{HOME, VolumeKind, VolumeSpec};
use sandkeeper_proto::v1;
use test_disks::Leftovers;
use test_wait::eventually;
use uuid::Uuid;

use super::DIRECTORY;
use crate::runtime::Runtime;

/// The size of every volume.
const SIZE: u64 = 32 << 20;
const CLUSTER: &str = "0b8f6c1d-3b0a-4e0e-8d5e-5b0c2c2e2e3f";

/// The volume plan of one agent. Dropping it removes the agent's mounts and loop devices.
pub(in crate::runtime) struct Leader {
    dir: PathBuf,
    pub(in crate::runtime) plan: v1::VolumePlan,
}

impl Leader {
    pub(in crate::runtime) fn new(data_dir: &Path) -> Self {
        let plan = v1::VolumePlan { checkpoint_interval_millis: 60_000, ..v1::VolumePlan::default() };
        Self { dir: data_dir.join(DIRECTORY), plan }
    }

    /// Sends the plan.
    fn send(&self, runtime: &impl Runtime) {
        runtime.volumes().manager().expect("this test needs volumes").apply(CLUSTER, self.plan.clone());
    }

    /// Attaches a new volume. The path selects its kind: a disk has none.
    pub(in crate::runtime) fn attach(&mut self, runtime: &impl Runtime, path: &str) -> VolumeSpec {
        self.attach_from(runtime, path, None)
    }

    /// Attaches a volume whose newest checkpoint is `head`.
    pub(in crate::runtime) fn attach_from(
        &mut self,
        runtime: &impl Runtime,
        path: &str,
        head: Option<v1::Checkpoint>,
    ) -> VolumeSpec {
        let (kind, on_wire) = match path {
            "" => (VolumeKind::Disk, v1::VolumeKind::Disk),
            HOME => (VolumeKind::Home, v1::VolumeKind::Home),
            _ => (VolumeKind::Named, v1::VolumeKind::Named),
        };
        let volume_id = Uuid::new_v4().to_string();
        self.plan.assignments.push(v1::VolumeAssignment {
            volume_id: volume_id.clone(),
            namespace: "prod".to_owned(),
            name: format!("volume-{}", self.plan.assignments.len()),
            kind: on_wire.into(),
            size_bytes: SIZE,
            pin: 1,
            attachment: 1,
            head,
            next_sequence: 1,
            ..v1::VolumeAssignment::default()
        });
        self.send(runtime);
        VolumeSpec { volume_id, attachment: 1, kind, path: path.to_owned(), read_only: false }
    }

    /// Gives a volume its next attachment.
    pub(in crate::runtime) fn attach_again(
        &mut self,
        runtime: &impl Runtime,
        volume: &VolumeSpec,
    ) -> VolumeSpec {
        let assignment = self.assignment(volume);
        assignment.attachment += 1;
        assignment.detached = false;
        let attachment = assignment.attachment;
        self.send(runtime);
        VolumeSpec { attachment, ..volume.clone() }
    }

    /// Detaches `volumes`, and waits until only `remaining` volumes have a mount or a loop device. A mount in any
    /// namespace keeps the loop device.
    pub(in crate::runtime) async fn detach(
        &mut self,
        runtime: &impl Runtime,
        volumes: &[VolumeSpec],
        remaining: usize,
    ) {
        for volume in volumes {
            self.assignment(volume).detached = true;
        }
        self.send(runtime);
        eventually(&format!("{remaining} volumes are mounted"), async || {
            let left = Leftovers::under(&self.dir).without_image_pool();
            let counts = (left.mounts.len(), left.loop_devices.len());
            if counts == (remaining, remaining) { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
    }

    fn assignment(&mut self, volume: &VolumeSpec) -> &mut v1::VolumeAssignment {
        self.plan.assignments.iter_mut().find(|assignment| assignment.volume_id == volume.volume_id).unwrap()
    }
}

impl Drop for Leader {
    fn drop(&mut self) {
        Leftovers::clear(&self.dir);
    }
}

/// Stops a runtime as the agent does when it shuts down.
pub(in crate::runtime) async fn shut_down(runtime: &impl Runtime) {
    runtime.release().await;
    runtime.volumes().manager().unwrap().shutdown().await;
}
