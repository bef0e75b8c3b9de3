//! Uploads the files of a container as an image: for a fork, a stop or a drain.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_images::{Base, BuildStore};
use sandkeeper_agent_shim::container::ContainerSpec;
use sandkeeper_agent_shim::{SandboxDir, ShimSpec, freezer, seal};
use sandkeeper_async::blocking;
use sandkeeper_builder::{Container, Descriptor, History};
use sandkeeper_proto::v1;
use tokio_util::sync::CancellationToken;

use super::{Containers, FreezerLock, layer, nested_data};
use crate::runtime::exec::ExecError;
use crate::runtime::kept_layers::{LayerError, LayerId, Turn};
use crate::runtime::liveness::CopyLock;

const NOT_RUNNING: &str = "it is no longer running";
const INTERRUPTED: &str = "it was started or removed meanwhile";
/// The directory of the new blobs.
const SCRATCH: &str = "commit";

/// The files to commit.
struct Source {
    sandbox: SandboxSpec,
    container: ContainerSpec,
    /// The directory for its history and the new blobs.
    dir: PathBuf,
    running: Option<Running>,
}

struct Running {
    dir: SandboxDir,
    spec: ShimSpec,
    ended: CancellationToken,
}

/// The directory with the new blobs. The turn ends once it is gone.
struct Scratch {
    path: PathBuf,
    turn: Option<Turn>,
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        let turn = self.turn.take();
        tokio::task::spawn_blocking(move || {
            let _turn = turn;
            // What is left goes with the next commit, or with the layer.
            files::remove(&path)
        });
    }
}

/// A commit that is ready for its upload.
struct Packed {
    /// The manifest comes last.
    blobs: Vec<(Descriptor, PathBuf)>,
    /// How many of the image's uppermost layers it replaces.
    replaced: usize,
    history: History,
    _scratch: Scratch,
}

impl Containers {
    /// See [`crate::runtime::Tasks::run_commit`].
    pub(in crate::runtime) async fn commit(
        &self,
        sandbox_id: &str,
        namespace: &str,
        task: v1::LayerCommitTask,
    ) -> Result<v1::TaskResult, ExecError> {
        let committed = self.try_commit(sandbox_id, namespace, task).await;
        committed.map_err(|why| ExecError::CanNotStart(format!("cannot copy the sandbox's files: {why}")))
    }

    async fn try_commit(
        &self,
        sandbox_id: &str,
        namespace: &str,
        task: v1::LayerCommitTask,
    ) -> Result<v1::TaskResult, String> {
        let turn = self.shims.layers.turn(sandbox_id, false).await;
        let source = match task.layer_generation {
            0 => self.running_source(sandbox_id).await?,
            _ if self.shims.guards.handle(sandbox_id).is_some() => return Err(INTERRUPTED.to_owned()),
            generation => match self.source_at_rest(LayerId::new(sandbox_id, generation)).await {
                Ok(source) => source,
                Err(error @ LayerError::Unreadable(_)) => return Err(error.to_string()),
                Err(lost) => {
                    return Ok(v1::TaskResult { layer_lost: lost.to_string(), ..Default::default() });
                }
            },
        };
        let interrupted = turn.interrupted.clone();
        // This stops the reading if the caller is gone.
        let _cancel_on_drop = interrupted.clone().drop_guard();
        let failure = if source.running.is_some() { NOT_RUNNING } else { INTERRUPTED };
        let upload = Box::pin(self.upload(source, turn, namespace, task.shared_blobs.into_iter().collect()));
        let image_digest = interrupted.run_until_cancelled(upload).await.ok_or(failure)??;
        Ok(v1::TaskResult { image_digest, ..Default::default() })
    }

    async fn running_source(&self, sandbox_id: &str) -> Result<Source, String> {
        let ended = self.shims.guards.handle(sandbox_id).ok_or(NOT_RUNNING)?.liveness().ended;
        let dir = self.shims.guards.dir(sandbox_id);
        let read = dir.clone();
        let spec = blocking(move || read.read_spec())
            .await
            .map_err(|error| error.to_string())?
            .ok_or(NOT_RUNNING)?;
        Ok(Source {
            sandbox: spec.sandbox.clone(),
            container: spec.container.clone().ok_or("it is not a container")?,
            // A layer on a volume may continue on another agent, so its history ends with this generation.
            dir: seal::layer_dir(&spec).map_or_else(|| self.shims.work(sandbox_id), Path::to_owned),
            running: Some(Running { dir, spec, ended }),
        })
    }

    async fn source_at_rest(&self, id: LayerId) -> Result<Source, LayerError> {
        let layers = Arc::clone(&self.shims.layers);
        let layer = blocking(move || layers.find(&id)).await?;
        Ok(Source { sandbox: layer.sandbox, container: layer.container, dir: layer.dir, running: None })
    }

    /// Returns the digest of the manifest. `shared`: see [`v1::LayerCommitTask::shared_blobs`].
    async fn upload(
        &self,
        source: Source,
        turn: Turn,
        namespace: &str,
        shared: BTreeSet<String>,
    ) -> Result<String, String> {
        let store = Arc::new(self.images.for_builds().ok_or("the agent is not connected to a cluster")?);
        let base = Arc::new(self.base_of(&source, &store).await?);
        let history = stored_history(&source, &base, &store, namespace).await?;
        let slot = self.build_slots.take("", namespace).await;
        store.make_space().await;
        let written = Arc::clone(&store);
        let image = Arc::clone(&base);
        let packed = blocking(move || {
            let _slot = slot;
            pack(&source, &image, &written, history, turn)
        });
        let packed = packed.await.map_err(|error| error.to_string())?;

        let kept = base.image.layers.iter().zip(&base.blobs).take(base.blobs.len() - packed.replaced);
        let own = packed.blobs.iter().map(|(blob, path)| (blob, path));
        let all = kept.filter(|(blob, _)| !shared.contains(&blob.digest)).chain(own);
        let files: Vec<_> = all.map(|(blob, path)| (blob.digest.as_str(), path.as_path())).collect();
        store.cluster.publish(namespace, &files).await.map_err(|status| cannot_upload(&status))?;
        if packed.replaced > 0
            && let Err(error) = self.images.supersede(&base.name).await
        {
            tracing::warn!(%error, "cannot remove the image of an earlier commit");
        }
        let digest = packed.blobs.last().map_or_default(|(manifest, _)| manifest.digest.clone());
        let saved = blocking(move || {
            // The closure must own all of it, so that the turn lasts until the history is stored.
            let packed = packed;
            packed.history.save()
        });
        if let Err(error) = saved.await {
            tracing::warn!(%error, "cannot record a commit; the next one will copy all files");
        }
        Ok(digest)
    }

    /// The image that a container runs.
    async fn base_of(&self, source: &Source, store: &BuildStore) -> Result<Base, String> {
        let image =
            self.image_of(&source.sandbox, &source.container).await.map_err(|error| with_causes(&*error))?;
        let base = store.open(&image).await.map_err(|error| with_causes(&error))?;
        // An image that is loaded on demand is named by its digest, and has just been unpacked whole.
        if source.container.on_demand.is_none() && base.image.lower != source.container.image_layers() {
            return Err(format!(
                "its agent has replaced the image {} since the start; name images by digest",
                image.name
            ));
        }
        Ok(base)
    }
}

fn cannot_upload(status: &tonic::Status) -> String {
    format!("cannot upload to the cluster: {}", status.message())
}

/// The earlier commits of a container whose layers the cluster or this agent still has.
async fn stored_history(
    source: &Source,
    base: &Base,
    store: &BuildStore,
    namespace: &str,
) -> Result<History, String> {
    let upper = source.container.overlay.upper.clone();
    let dir = source.dir.join(layer::HISTORY);
    let mut history = blocking(move || layer::history(&upper, dir)).await;
    let digests: Vec<_> = history.blobs().map(|blob| blob.digest.clone()).collect();
    if !digests.is_empty() {
        let stored = store.cluster.keep(namespace, digests).await.map_err(|status| cannot_upload(&status))?;
        history.retain_stored(|blob| {
            stored.contains(&blob.digest) || base.image.layers.iter().any(|own| own.digest == blob.digest)
        });
    }
    Ok(history)
}

/// Blocks.
fn pack(
    source: &Source,
    base: &Base,
    store: &BuildStore,
    mut history: History,
    turn: Turn,
) -> io::Result<Packed> {
    let interrupted = turn.interrupted.clone();
    let scratch = Scratch { path: source.dir.join(SCRATCH), turn: Some(turn) };
    files::remove(&scratch.path).map_err(|fault| fault.source)?;
    std::fs::create_dir(&scratch.path)?;
    let check = |bytes| {
        if interrupted.is_cancelled()
            || source.running.as_ref().is_some_and(|running| running.ended.is_cancelled())
        {
            return Err(io::Error::other(NOT_RUNNING));
        }
        store.check_space_for_copy(bytes)
    };
    let container = &source.container;
    let nested = nested_data::directories(&container.overlay);
    let mut files =
        Container::new(&container.overlay.upper, container.root, container.overlay.rootless, &check);
    files.unpacked_layers = container.unpacked_layers.len();
    if container.nesting.is_some() {
        files.nested = &nested;
    }
    // Nothing maps the files of a container that does not run.
    if source.running.is_some() {
        files.track_writes = Some(sandkeeper_ioctls::start_writeback);
    }
    let mut commit = || sandkeeper_builder::commit_since(&base.image, &files, &scratch.path, &mut history);
    let blobs = match &source.running {
        Some(running) => while_frozen(&running.dir, &running.spec, commit),
        None => commit(),
    }?;
    check(0)?;
    let (_, manifest) = blobs.last().ok_or(io::ErrorKind::InvalidData)?;
    let replaced = sandkeeper_builder::replaced_layers(&base.image, manifest)?;
    Ok(Packed { blobs, replaced, history, _scratch: scratch })
}

/// Runs `work` while no process can change the container's files. The next agent thaws it if this one dies. Blocks.
fn while_frozen<T>(dir: &SandboxDir, spec: &ShimSpec, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let source = |fault: FileFault| fault.source;
    let _turn = FreezerLock::take(dir).map_err(source)?;
    let _copying = CopyLock::take(dir.path())?;
    let shim = dir.read_process()?.ok_or_else(|| io::Error::other(NOT_RUNNING))?;
    let frozen_work = || {
        freezer::freeze(spec, shim)?;
        let result = work()?;
        // A stop thaws the container, which may then have changed its files.
        let is_frozen =
            freezer::Freezer::among(&spec.groups).map_or(Ok(true), |freezer| freezer.is_frozen())?;
        if is_frozen { Ok(result) } else { Err(io::Error::other(NOT_RUNNING)) }
    };
    if dir.is_marked_frozen() {
        return frozen_work();
    }
    dir.mark_frozen(true).map_err(source)?;
    let result = frozen_work();
    freezer::thaw(dir, spec, shim)?;
    dir.mark_frozen(false).map_err(source)?;
    result
}
