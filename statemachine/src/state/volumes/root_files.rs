//! Where a sandbox has the files that it writes outside its home and named volumes.

use crate::fleet::capabilities::Capabilities;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{Phase, Sandbox, State, Volume};
use crate::status::cause::SaveState;
use crate::version::KEPT_FILES_SINCE;
use crate::volume::VolumeKind;

/// Where the changes to a root file system are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RootFiles {
    /// On its disk, which every generation gets.
    Disk,
    /// On the machine volume of a container, until a decision discards them.
    MachineVolume,
    /// On its agent. The next generation gets them only if they are committed as an image.
    Agent,
}

impl RootFiles {
    pub(crate) fn from_spec(spec: &SharedSpec) -> Self {
        if spec.mounts().iter().any(|mount| mount.kind == VolumeKind::Disk) {
            Self::Disk
        } else if spec.options().saves_memory() {
            Self::MachineVolume
        } else {
            Self::Agent
        }
    }
}

impl State {
    /// The machine volume of a container, if the next generation gets the root file system that is on it.
    pub fn volume_with_root(&self, sandbox: &Sandbox) -> Option<&Volume> {
        let volume = self.machine_volume(sandbox)?;
        let has_root = self.cluster_version() >= KEPT_FILES_SINCE
            && RootFiles::from_spec(&sandbox.spec.template) == RootFiles::MachineVolume;
        (has_root && volume.has_data() && volume.discarded.is_none()).then_some(volume)
    }

    /// The [volume with its root](Self::volume_with_root), if no container is running or starting on it.
    pub fn root_at_rest(&self, sandbox: &Sandbox) -> Option<&Volume> {
        let is_live = matches!(sandbox.status.phase, Phase::Allocated | Phase::Running | Phase::Lost);
        self.volume_with_root(sandbox).filter(|_| !is_live)
    }

    /// Whether an agent may have newer files on that volume than the store.
    pub fn has_root_outside_store(&self, sandbox: &Sandbox) -> bool {
        self.volume_with_root(sandbox).is_some_and(Volume::is_ahead_of_store)
    }

    /// Whether a sandbox without a disk would start with files that it has written.
    pub fn has_kept_files(&self, sandbox: &Sandbox) -> bool {
        let spec = &sandbox.spec.template;
        spec.kept_files.is_some() || spec.layer.is_some() || self.volume_with_root(sandbox).is_some()
    }

    /// Whether the agent of a sandbox's current generation has a feature for it.
    pub(crate) fn holder_offers(&self, sandbox: &Sandbox, feature: &str) -> bool {
        let agent = sandbox.holder().and_then(|agent| self.agent(agent));
        agent.is_some_and(|agent| {
            agent.spec.effective_capabilities().offers(feature, &sandbox.spec.template.shape())
        })
    }

    /// Whether a sandbox has files that only a commit can copy, and its agent can make one.
    pub fn needs_commit(&self, sandbox: &Sandbox) -> bool {
        self.cluster_version() >= KEPT_FILES_SINCE
            && sandbox.status.phase == Phase::Running
            && RootFiles::from_spec(&sandbox.spec.template) == RootFiles::Agent
            && self.holder_offers(sandbox, Capabilities::KEEP_FILES)
    }

    /// Whether a sandbox is frozen or keeps its files, and a move has to wait until the store has taken them.
    pub fn awaits_commit(&self, sandbox: &Sandbox) -> bool {
        let status = &sandbox.status;
        (status.is_suspended() || self.keeps_layer(sandbox))
            && status.cause().save != SaveState::FilesKept
            && self.needs_commit(sandbox)
    }
}
