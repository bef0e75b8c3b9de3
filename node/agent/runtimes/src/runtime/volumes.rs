//! Connects sandboxes to the volume manager, and records which attachments each sandbox uses.
//!
//! Architecture invariant: a runtime releases a sandbox's volumes only after the sandbox's processes and mounts are
//! gone, and before it reports the exit or the failed start. The manager takes the final checkpoint after the release.

mod vm;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::try_join_all;
use parking_lot::Mutex;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeSpec};
use sandkeeper_agent_settings::VolumesConfig;
use sandkeeper_async::blocking;
use sandkeeper_telemetry::trace::{Span, SpanKind};
use sandkeeper_volumes::{Config, MountError, Volumes};

pub(super) use self::vm::{RawDisk, VmVolumes};
use super::CreateError;
use super::waiting::Waiting;

/// The manager's directory, in the data directory.
pub(super) const DIRECTORY: &str = "volumes";

/// Thaws and unmounts the volumes in an agent's data directory, and keeps their data. The agent and its sandboxes must
/// have ended. Blocks.
///
/// # Errors
/// If a volume cannot be unmounted.
pub fn clean_up_volumes(data_dir: &Path) -> io::Result<()> {
    sandkeeper_volumes::clean_up(&data_dir.join(DIRECTORY))
}

/// The volumes of one agent's sandboxes.
#[derive(Debug)]
pub struct SandboxVolumes {
    /// The manager, or the reason why this agent has none.
    manager: Result<Volumes, String>,
    /// The volumes that each sandbox may have mounted, by sandbox id.
    held: Arc<Mutex<HashMap<String, Vec<VolumeSpec>>>>,
}

/// A volume that is mounted on the host for a sandbox.
#[derive(Clone, Debug)]
pub(super) struct MountedVolume {
    pub(super) spec: VolumeSpec,
    /// Its top directory on the host.
    pub(super) source: PathBuf,
    /// It contains no files.
    pub(super) is_new: bool,
}

/// Why the volumes of a sandbox were not mounted.
#[derive(Debug)]
pub(super) enum MountFailure {
    /// The volume is unusable on any host.
    Volume(String),
    /// This host is at fault, so another one may succeed.
    Host(String),
    /// The start was given up.
    Cancelled(String),
}

impl From<MountFailure> for CreateError {
    fn from(failure: MountFailure) -> Self {
        match failure {
            MountFailure::Host(reason) => Self::Here(reason),
            MountFailure::Volume(reason) | MountFailure::Cancelled(reason) => Self::Start(reason),
        }
    }
}

/// Releases a sandbox's volumes when it is dropped, as it is when the agent shuts down during a download.
#[derive(Debug)]
#[must_use]
pub(super) struct Hold<'a> {
    volumes: &'a SandboxVolumes,
    sandbox_id: Option<&'a str>,
}

impl Hold<'_> {
    /// Keeps the volumes until [`SandboxVolumes::release`], because processes may use them from now on.
    pub(super) fn keep(mut self) {
        self.sandbox_id = None;
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        if let Some(sandbox_id) = self.sandbox_id {
            self.volumes.release(sandbox_id);
        }
    }
}

/// Converts the result of waiting for a volume. `None` means that the start was given up.
fn outcome<T>(volume: &VolumeSpec, result: Option<Result<T, MountError>>) -> Result<T, MountFailure> {
    let Some(result) = result else {
        return Err(MountFailure::Cancelled(format!("the start was cancelled while waiting for {volume}")));
    };
    result.map_err(|error| {
        let reason = format!("cannot mount {volume}: {error}");
        if matches!(error, MountError::Volume(_)) {
            MountFailure::Volume(reason)
        } else {
            MountFailure::Host(reason)
        }
    })
}

fn manager_config(dir: PathBuf, config: &VolumesConfig) -> Config {
    let mut manager = Config::new(dir);
    manager.capacity_bytes = config.disk_bytes;
    manager.reserve = config.disk_reserve;
    manager.store_url.clone_from(&config.store_url);
    manager
}

impl SandboxVolumes {
    /// Opens the manager in the absolute path `data_dir`. Without one, the agent still runs sandboxes that have no
    /// volumes.
    pub(super) async fn open(data_dir: &Path, config: &VolumesConfig) -> Self {
        if let Err(reason) = blocking(sandkeeper_volumes::supported).await {
            return Self::unavailable(reason.to_string());
        }
        let dir = data_dir.join(DIRECTORY);
        match Volumes::open(manager_config(dir.clone(), config)).await {
            Ok(manager) => Self { manager: Ok(manager), held: Arc::default() },
            Err(error) => {
                Self::unavailable(format!("cannot open {}: {}", dir.display(), with_causes(&error)))
            }
        }
    }

    /// Volumes that exist only as records.
    pub(super) fn simulated(config: &VolumesConfig) -> Self {
        let manager = Volumes::simulated(manager_config(PathBuf::new(), config));
        Self { manager: Ok(manager), held: Arc::default() }
    }

    /// For a simulator's runtime.
    #[doc(hidden)]
    pub fn new(manager: Volumes) -> Self {
        Self { manager: Ok(manager), held: Arc::default() }
    }

    /// For a simulator's runtime: mounts a sandbox's volumes, and returns their paths. Dropping the future releases them.
    #[doc(hidden)]
    pub async fn attach(&self, spec: &SandboxSpec) -> Result<Vec<PathBuf>, CreateError> {
        let mounted = self.mount_all(spec, &Waiting::default()).await?;
        Ok(mounted.into_iter().map(|volume| volume.source).collect())
    }

    /// For a simulator's runtime: records that a recovered sandbox uses its volumes.
    #[doc(hidden)]
    pub fn keep_for(&self, spec: &SandboxSpec) {
        self.hold(spec).keep();
    }

    /// Logs why this agent has no volumes.
    pub fn unavailable(reason: String) -> Self {
        tracing::warn!(reason, "volumes are unavailable; this agent runs only sandboxes without volumes");
        Self { manager: Err(reason), held: Arc::default() }
    }

    /// The manager. `None`: this agent does not support volumes.
    pub fn manager(&self) -> Option<&Volumes> {
        self.manager.as_ref().ok()
    }

    fn required_manager(&self) -> Result<&Volumes, SpecRefusal> {
        self.manager
            .as_ref()
            .map_err(|reason| format!("this agent does not support volumes: {reason}").into())
    }

    /// Rejects a sandbox with volumes if this agent has no manager.
    pub(super) fn admit(&self, spec: &SandboxSpec) -> Result<(), SpecRefusal> {
        if spec.volumes.is_empty() { Ok(()) } else { self.required_manager().map(drop) }
    }

    /// Records that a sandbox uses its volumes.
    pub(super) fn hold<'a>(&'a self, spec: &'a SandboxSpec) -> Hold<'a> {
        let sandbox_id = (!spec.volumes.is_empty()).then_some(spec.sandbox_id.as_str());
        if let Some(sandbox_id) = sandbox_id {
            self.held.lock().insert(sandbox_id.to_owned(), spec.volumes.clone());
        }
        Hold { volumes: self, sandbox_id }
    }

    /// Whether a sandbox has volumes that are not released.
    pub(super) fn are_held_by(&self, sandbox_id: &str) -> bool {
        self.held.lock().contains_key(sandbox_id)
    }

    /// Ends recovery. The manager may then unmount every volume that no sandbox holds.
    pub fn recovered(&self) {
        let Some(manager) = self.manager() else { return };
        // The lock orders this call with the release by a sandbox that exits now.
        let held = self.held.lock();
        manager
            .recovered(held.values().flatten().map(|volume| (volume.volume_id.clone(), volume.attachment)));
    }

    /// Holds and mounts all volumes of a sandbox. After a failure, none is held.
    pub(super) async fn mount_all(
        &self,
        spec: &SandboxSpec,
        waiting: &Waiting,
    ) -> Result<Vec<MountedVolume>, MountFailure> {
        let hold = self.hold(spec);
        let mounts = spec.volumes.iter().map(|volume| self.mount(&spec.sandbox_id, volume, waiting));
        let mounted = try_join_all(mounts).await?;
        hold.keep();
        Ok(mounted)
    }

    /// Mounts one volume that the sandbox holds. This may download it, and fails once the start is given up.
    pub(super) async fn mount(
        &self,
        sandbox_id: &str,
        volume: &VolumeSpec,
        waiting: &Waiting,
    ) -> Result<MountedVolume, MountFailure> {
        let manager = self.required_manager().map_err(|refusal| MountFailure::Host(refusal.reason))?;
        let span = Span::current().child(SpanKind::Internal, "mount volume");
        span.set("sandkeeper.volume.id", &volume.volume_id);
        let mounting = manager.mount(&volume.volume_id, volume.attachment);
        let mounted = outcome(volume, waiting.unless_given_up(sandbox_id, mounting).await);
        let mounted = mounted.inspect_err(|_| span.fail("mount_failed"))?;
        Ok(MountedVolume { spec: volume.clone(), source: mounted.path, is_new: mounted.is_new })
    }

    /// The progress of the first volume that a sandbox is waiting for.
    pub(super) fn waits_for(&self, sandbox_id: &str) -> Option<String> {
        let manager = self.manager()?;
        let progress =
            |volume: &VolumeSpec| Some(format!("{volume}: {}", manager.waits_for(&volume.volume_id)?));
        self.held.lock().get(sandbox_id)?.iter().find_map(progress)
    }

    /// Tells the manager that a sandbox no longer uses its volumes. Idempotent.
    #[doc(hidden)]
    pub fn release(&self, sandbox_id: &str) {
        let mut held = self.held.lock();
        let released = held.remove(sandbox_id);
        if let Some(volumes) = released
            && let Some(manager) = self.manager()
        {
            for volume in volumes {
                manager.release(&volume.volume_id, volume.attachment);
            }
        }
    }
}

#[cfg(test)]
pub(super) mod testing;
