//! Uploads the files of a running container as an image, for a fork.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_images::{Base, BuildStore};
use sandkeeper_agent_shim::{SandboxDir, ShimSpec, freezer};
use sandkeeper_async::blocking;
use sandkeeper_builder::{Container, Descriptor};
use tokio_util::sync::CancellationToken;

use super::{Containers, FreezerLock, nested_data};
use crate::runtime::liveness::CopyLock;

const NOT_RUNNING: &str = "it is no longer running";

/// The new blobs, in the sandbox's directory.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        // What is left goes with the sandbox.
        tokio::task::spawn_blocking(move || files::remove(&path));
    }
}

/// A commit that is ready for its upload.
struct Packed {
    /// The manifest comes last.
    blobs: Vec<(Descriptor, PathBuf)>,
    /// How many of the image's uppermost layers it replaces.
    replaced: usize,
    _scratch: Scratch,
}

impl Containers {
    /// See [`crate::runtime::Tasks::commit`].
    pub(in crate::runtime) async fn commit(
        &self,
        sandbox_id: &str,
        namespace: &str,
    ) -> Result<String, String> {
        let store = Arc::new(self.images.for_builds().ok_or("the agent is not connected to a cluster")?);
        let ended = self.shims.guards.handle(sandbox_id).ok_or(NOT_RUNNING)?.liveness().ended.child_token();
        let (dir, _cancel_on_drop) = (self.shims.guards.dir(sandbox_id), ended.clone().drop_guard());
        let read = dir.clone();
        let spec = blocking(move || read.read_spec())
            .await
            .map_err(|error| error.to_string())?
            .ok_or(NOT_RUNNING)?;
        let base = Arc::new(self.base_of(&spec, &store).await?);
        let slot = self.build_slots.take("", namespace).await;
        store.make_space().await;
        let (written, image) = (Arc::clone(&store), Arc::clone(&base));
        let packed = blocking(move || {
            let (_slot, scratch) =
                (slot, Scratch(dir.path().join(format!("commit-{}", uuid::Uuid::new_v4()))));
            std::fs::create_dir(&scratch.0)?;
            let blobs = while_frozen(&dir, &spec, || pack(&spec, &image, &written, &ended, &scratch.0))?;
            let (_, manifest) = blobs.last().ok_or(io::ErrorKind::InvalidData)?;
            let replaced = sandkeeper_builder::replaced_layers(&image.image, manifest)?;
            io::Result::Ok(Packed { blobs, replaced, _scratch: scratch })
        });
        let packed = packed.await.map_err(|error| error.to_string())?;
        let blobs = &packed.blobs;
        let kept = base.blobs.len() - packed.replaced;
        let own = blobs.iter().map(|(blob, path)| (blob, path));
        let all = base.image.layers.iter().zip(&base.blobs).take(kept).chain(own);
        let files: Vec<_> = all.map(|(blob, path)| (blob.digest.as_str(), path.as_path())).collect();
        let published = store.cluster.publish(namespace, &files).await;
        published.map_err(|status| format!("cannot upload to the cluster: {}", status.message()))?;
        if packed.replaced > 0
            && let Err(error) = self.images.supersede(&base.name).await
        {
            tracing::warn!(%error, "cannot remove the image of an earlier commit");
        }
        Ok(blobs.last().map(|(manifest, _)| manifest.digest.clone()).unwrap_or_default())
    }

    /// The image that a container runs.
    async fn base_of(&self, spec: &ShimSpec, store: &BuildStore) -> Result<Base, String> {
        let container = spec.container.as_ref().ok_or("it is not a container")?;
        // Release 0.2.0 does not record the name.
        let name = if container.image.is_empty() { spec.sandbox.stored_image() } else { &container.image };
        let image = self
            .images
            .ensure_for(&spec.sandbox.namespace, name)
            .await
            .map_err(|error| with_causes(&*error))?;
        let base = store.open(&image).await.map_err(|error| with_causes(&error))?;
        if base.image.lower != container.overlay.lower {
            return Err(format!(
                "its agent has replaced the image {name} since the start; name images by digest"
            ));
        }
        Ok(base)
    }
}

fn pack(
    spec: &ShimSpec,
    base: &Base,
    store: &BuildStore,
    ended: &CancellationToken,
    to: &Path,
) -> io::Result<Vec<(Descriptor, PathBuf)>> {
    let container = spec.container.as_ref().ok_or(io::ErrorKind::InvalidData)?;
    let check = |bytes| {
        if ended.is_cancelled() {
            Err(io::Error::other(NOT_RUNNING))
        } else {
            store.check_space_for_copy(bytes)
        }
    };
    let nested = nested_data::directories(&container.overlay);
    let mut files =
        Container::new(&container.overlay.upper, container.root, container.overlay.rootless, &check);
    if container.nesting.is_some() {
        files.nested = &nested;
    }
    let blobs = sandkeeper_builder::commit(&base.image, &files, to)?;
    // A stop thaws the container, which may then have changed its files.
    let is_frozen = freezer::Freezer::among(&spec.groups).map_or(Ok(true), |freezer| freezer.is_frozen())?;
    if is_frozen { check(0).map(|()| blobs) } else { Err(io::Error::other(NOT_RUNNING)) }
}

/// Runs `work` while no process can change the container's files. The next agent thaws it if this one dies. Blocks.
fn while_frozen<T>(dir: &SandboxDir, spec: &ShimSpec, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let source = |fault: FileFault| fault.source;
    let _turn = FreezerLock::take(dir).map_err(source)?;
    let _copying = CopyLock::take(dir.path())?;
    let shim = dir.read_process()?.ok_or_else(|| io::Error::other(NOT_RUNNING))?;
    if dir.is_marked_frozen() {
        return freezer::freeze(spec, shim).and_then(|()| work());
    }
    dir.mark_frozen(true).map_err(source)?;
    let result = freezer::freeze(spec, shim).and_then(|()| work());
    freezer::thaw(dir, spec, shim)?;
    dir.mark_frozen(false).map_err(source)?;
    result
}
