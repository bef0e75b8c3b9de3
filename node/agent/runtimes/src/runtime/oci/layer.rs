//! The writable layer of a container without a disk: how a start gets it, and how it is read after an exit.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeSpec};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::{Base, BuildStore, Image, ImageError, Layers, unpack_into};
use sandkeeper_agent_shim::container::ContainerSpec;
use sandkeeper_agent_shim::enter::{Order, Task};
use sandkeeper_async::blocking;
use sandkeeper_builder::exact::NESTED;
use sandkeeper_builder::{Container, History};
use tokio_util::sync::CancellationToken;

use super::Containers;
use crate::runtime::CreateError;
use crate::runtime::exec::{Exec, ExecError, start_copy};
use crate::runtime::images::{StartError, start_error, working_dir};
use crate::runtime::kept_layers::{LayerError, LayerId, StoredLayer};
use crate::runtime::shim_client::create_empty_dir;

/// The directory of a layer's [`History`].
pub(super) const HISTORY: &str = "commits";

impl Containers {
    /// The layer that a sandbox continues with, if it has one.
    pub(super) async fn find_layer(&self, sandbox: &SandboxSpec) -> Result<Option<StoredLayer>, CreateError> {
        let Some(generation) = sandbox.layer_generation else { return Ok(None) };
        let id = LayerId::new(&sandbox.sandbox_id, generation);
        let layers = Arc::clone(&self.shims.layers);
        let is_copied = layers.is_copied(&id);
        match blocking(move || layers.find(&id)).await {
            Ok(layer) => {
                // The cluster deletes an earlier copy once it has a newer one, from which the sandbox can then start.
                if is_copied && let Err(StartError::Permanent(why)) = self.kept_image(&layer).await {
                    return Err(CreateError::LayerLost(why));
                }
                Ok(Some(layer))
            }
            Err(error @ LayerError::Unreadable(_)) => Err(CreateError::Here(error.to_string())),
            Err(lost) => Err(CreateError::LayerLost(lost.to_string())),
        }
    }

    /// The image that a container was started from, even if its tag has moved since.
    pub(super) async fn image_of(
        &self,
        sandbox: &SandboxSpec,
        container: &ContainerSpec,
    ) -> Result<Arc<Image>, Arc<ImageError>> {
        // Release 0.2.0 does not record the name, and release 0.4.0 not the digest.
        let name = if container.image.is_empty() { sandbox.stored_image() } else { &container.image };
        let pinned = &container.pinned_image;
        match self.images.ensure_for(&sandbox.namespace, name).await {
            Ok(image) if pinned.ends_with(&image.digest) => Ok(image),
            found if pinned.is_empty() || pinned == name => found,
            _ => self.images.ensure_for(&sandbox.namespace, pinned).await,
        }
    }

    /// The image of a kept layer, for a start that continues with it. Fails once the start is given up.
    pub(super) async fn kept_image(&self, layer: &StoredLayer) -> Result<Arc<Image>, StartError> {
        let obtained = Box::pin(self.image_of(&layer.sandbox, &layer.container));
        let image = self.shims.waiting.unless_given_up(&layer.sandbox.sandbox_id, obtained).await;
        let cancelled =
            || StartError::Permanent("the start was cancelled while waiting for its image".to_owned());
        image.ok_or_else(cancelled)?.map_err(|error| start_error(&error))
    }

    /// Unpacks the layers that commits have added to an image into a new writable layer, and returns their number. Without
    /// root, overlayfs cannot rename a directory of a lower layer.
    pub(super) async fn unpack_commits(
        &self,
        sandbox: &SandboxSpec,
        image: &Image,
        overlay: &Overlay,
    ) -> Result<usize, StartError> {
        let is_needed =
            overlay.rootless && overlay.volatile && !sandbox.build && image.name.owner().is_some();
        let Some(store) = self.images.for_builds().filter(|_| is_needed) else { return Ok(0) };
        let base = store.open(image).await.map_err(|error| start_error(&error))?;
        let overlay = overlay.clone();
        let ids = self.ids.for_sandbox(sandbox);
        let is_nesting = sandbox.nesting();
        let given_up = CancellationToken::new();
        let cancel_on_drop = given_up.clone().drop_guard();
        let mut work = std::pin::pin!(blocking(move || {
            let count = unpack(&base, &store, &overlay, ids, &given_up)?;
            if is_nesting && count > 0 {
                // These archives are unpacked elsewhere, from the image.
                files::remove(&overlay.upper.join(NESTED)).map_err(|fault| fault.source)?;
            }
            io::Result::Ok(count)
        }));
        let finished = self.shims.waiting.during(&sandbox.sandbox_id, "unpacking its files", &mut work).await;
        drop(cancel_on_drop);
        // The caller may remove the directories only when nothing writes to them.
        let unpacked = match finished {
            Some(unpacked) => unpacked,
            None => work.await,
        };
        unpacked.map_err(|error| StartError::Here(format!("cannot unpack the container's files: {error}")))
    }

    /// Starts to copy files out of a container that does not run.
    pub(in crate::runtime) async fn read_layer(
        &self,
        sandbox_id: &str,
        path: &Path,
    ) -> Result<Exec, ExecError> {
        let cannot = |why: String| ExecError::CanNotStart(format!("cannot read the sandbox's files: {why}"));
        let _turn = self.shims.layers.turn(sandbox_id, false).await;
        if self.shims.guards.handle(sandbox_id).is_some() {
            return Err(ExecError::NotRunning);
        }
        let layers = Arc::clone(&self.shims.layers);
        let id = sandbox_id.to_owned();
        let layer =
            blocking(move || layers.find_last(&id)).await.map_err(|error| cannot(error.to_string()))?;
        // This pulls the image again if it has been evicted.
        let image = self
            .image_of(&layer.sandbox, &layer.container)
            .await
            .map_err(|error| cannot(with_causes(&*error)))?;
        let layers = self.images.layers(&image).await.map_err(|error| cannot(with_causes(&error)))?;
        let path = working_dir(&layer.sandbox, &image.config).join(path);
        if let Some(volume) = layer.sandbox.volumes.iter().find(|volume| is_on_volume(&path, volume)) {
            return Err(cannot(format!("{} has files of {volume}; start the sandbox first", path.display())));
        }
        let mut overlay = layer.container.overlay;
        if let Some(whole) = layers.as_ref().filter(|_| layer.container.on_demand.is_some()) {
            overlay.lower.clone_from(&whole.lower);
        }
        let task = Task::ReadLayer { overlay, path };
        let order = Order { host: None, groups: Vec::new(), open_files: self.config.open_files, task };
        start_copy(Arc::clone(&self.shims.guards.fork_client), order).await
    }
}

/// Whether a copy of `path` would lack the files of a volume.
fn is_on_volume(path: &Path, volume: &VolumeSpec) -> bool {
    !volume.path.is_empty() && (path.starts_with(&volume.path) || Path::new(&volume.path).starts_with(path))
}

/// Prepares a kept layer for its next mount, and returns its overlay with all layers of the image. Blocks.
pub(super) fn reopen(layer: &StoredLayer, layers: &Layers, ids: IdMap) -> Result<Overlay, FileFault> {
    let Overlay { upper, work, .. } = &layer.container.overlay;
    // A volatile mount leaves a mark there that refuses the next one.
    create_empty_dir(work)?;
    ids.adopt(upper).map_err(FileFault::of("adapt the owners in", upper))?;
    Ok(Overlay { volatile: true, ..layers.overlay(upper.clone(), work.clone()) })
}

/// The history of the layer at `upper`, if its file system updates a change time after every kind of write. Blocks.
pub(super) fn history(upper: &Path, dir: PathBuf) -> History {
    const EXT4: u32 = 0xEF53;
    const XFS: u32 = 0x5846_5342;
    const BTRFS: u32 = 0x9123_683E;
    let kind = rustix::fs::statfs(upper).map(|found| found.f_type as u32);
    if matches!(kind, Ok(EXT4 | XFS | BTRFS)) { History::open(dir) } else { History::default() }
}

fn unpack(
    base: &Base,
    store: &BuildStore,
    overlay: &Overlay,
    ids: IdMap,
    given_up: &CancellationToken,
) -> io::Result<usize> {
    // An overlay needs one lower layer.
    let count = sandkeeper_builder::commit_layers(&base.image)?.min(overlay.lower.len() - 1);
    if count == 0 {
        return Ok(0);
    }
    let check = |bytes| {
        if given_up.is_cancelled() {
            Err(io::Error::other("the start was cancelled"))
        } else {
            store.check_space_for_copy(bytes)
        }
    };
    let target = Overlay { lower: overlay.lower[count..].to_vec(), ..overlay.clone() };
    let mut container = Container::new(&overlay.upper, ids.host(0), true, &check);
    container.unpacked_layers = count;
    let mut history = history(&overlay.upper, overlay.upper.with_file_name(HISTORY));
    for left in (0..count).rev() {
        unpack_into(File::open(&base.blobs[base.blobs.len() - 1 - left])?, &target, ids, &check)?;
        files::remove(&overlay.work).map_err(|fault| fault.source)?;
        fs::create_dir(&overlay.work)?;
        history.add_unpacked(&base.image, &container, left)?;
    }
    history.save().map(|()| count)
}
