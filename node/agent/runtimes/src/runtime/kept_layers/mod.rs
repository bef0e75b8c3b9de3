//! The writable layers of containers that outlast their generation (`docs/develop/decisions/083-kept-files.md`).
//!
//! ```text
//! DATA/work/<sandbox_id>/                  a layer until its first generation is removed
//! DATA/layers/<sandbox_id>.<generation>/   a kept layer, with the spec.json of the generation that has used it last
//! ```
//! The leader decides what is kept. A layer is deleted only if the leader's plan lacks it, or the disk is short of space.

mod record;
mod turns;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_shim::seal::{self, Pending};
use sandkeeper_agent_shim::{SandboxDir, ShimSpec};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use tokio::sync::Notify;

pub(super) use self::record::{LayerError, StoredLayer};
pub(super) use self::turns::Turn;
use self::turns::Turns;

/// How long a layer waits for its seal, so that one sync serves many, and none is needed for a short suspension.
const SEAL_DELAY: Duration = Duration::from_secs(1);
/// The most layers that wait for a seal. Each has an open file. Beyond this, the caller syncs them.
const MAX_PENDING_SEALS: usize = 256;

/// Names a layer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct LayerId {
    pub sandbox_id: String,
    /// The generation that has created it.
    pub generation: u64,
}

impl LayerId {
    pub fn new(sandbox_id: &str, generation: u64) -> Self {
        Self { sandbox_id: sandbox_id.to_owned(), generation }
    }
}

/// Keeps the layers of an image in the store.
#[derive(Debug)]
struct ImageLock {
    path: PathBuf,
    _file: File,
}

#[derive(Debug, Default)]
struct Table {
    /// The directories in `layers/`.
    stored: BTreeMap<LayerId, Option<Arc<ImageLock>>>,
    /// By sandbox, the locks for layers that a shim may have left, and whose generation has not been removed yet.
    resting: BTreeMap<String, Arc<ImageLock>>,
    /// The layers that the leader wants kept, and whether the store has a copy of each.
    wanted: BTreeMap<LayerId, bool>,
    /// Until the first plan, `wanted` is incomplete.
    has_plan: bool,
}

/// The kept layers of one agent.
#[derive(Debug)]
pub struct KeptLayers {
    data_dir: PathBuf,
    boot_id: String,
    table: Mutex<Table>,
    turns: Turns,
    seals: Mutex<Vec<Pending>>,
    has_seals: Notify,
}

impl KeptLayers {
    /// Finds the layers in an agent's data directory. Blocks.
    pub(super) fn open(data_dir: PathBuf, boot_id: String) -> Result<Self, FileFault> {
        let dir = data_dir.join("layers");
        files::create_private_directory(&dir)?;
        let layers = Self {
            data_dir,
            boot_id,
            table: Mutex::default(),
            turns: Turns::default(),
            seals: Mutex::default(),
            has_seals: Notify::new(),
        };
        for entry in fs::read_dir(&dir).map_err(FileFault::of("list", &dir))? {
            let path = entry.map_err(FileFault::of("list", &dir))?.path();
            let name = path.file_name().and_then(|name| name.to_str()?.rsplit_once('.'));
            let Some(id) = name.and_then(|(id, generation)| Some(LayerId::new(id, generation.parse().ok()?)))
            else {
                continue;
            };
            let spec = record::read(&path).ok().flatten();
            // The last agent may have died before the seal.
            if let Some(spec) = spec.as_ref().filter(|_| !layers.is_in_use(&id)) {
                layers.seal_in(&path, spec);
            }
            layers.remember(id, spec.as_ref());
        }
        Ok(layers)
    }

    /// Keeps a layer when its generation is removed, until a plan lacks it.
    pub fn keep(&self, id: LayerId) {
        self.table.lock().wanted.insert(id, false);
    }

    /// Replaces the set of layers to keep. [`Self::collect`] deletes the others.
    pub fn follow(&self, plan: v1::LayerPlan) {
        let wanted = plan
            .layers
            .into_iter()
            .map(|layer| (LayerId::new(&layer.sandbox_id, layer.generation), layer.copied));
        let mut table = self.table.lock();
        table.wanted = wanted.collect();
        table.has_plan = true;
    }

    /// Deletes the layers that the leader no longer wants, unless a container still uses them.
    pub async fn collect(self: &Arc<Self>) {
        for id in self.stored().into_iter().filter(|id| self.is_unwanted(id)) {
            self.delete_if(id, Self::is_unwanted).await;
        }
    }

    /// The stored layers that the volume store has too.
    pub fn copied(&self) -> Vec<LayerId> {
        self.stored().into_iter().filter(|id| self.is_copied(id)).collect()
    }

    /// Deletes one of [`Self::copied`], unless its sandbox has started meanwhile.
    pub async fn evict_copied(self: &Arc<Self>, id: LayerId) {
        self.delete_if(id, Self::is_copied).await;
    }

    /// All stored layers.
    pub fn stored(&self) -> Vec<LayerId> {
        self.table.lock().stored.keys().cloned().collect()
    }

    /// See [`Turns::take`].
    pub(super) async fn turn(&self, sandbox_id: &str, interrupts: bool) -> Turn {
        self.turns.take(sandbox_id, interrupts).await
    }

    /// The newest stored layer of a sandbox.
    pub(super) fn newest(&self, sandbox_id: &str) -> Option<LayerId> {
        let all = LayerId::new(sandbox_id, 0)..=LayerId::new(sandbox_id, u64::MAX);
        self.table.lock().stored.range(all).next_back().map(|(id, _)| id.clone())
    }

    pub(super) fn path(&self, id: &LayerId) -> PathBuf {
        self.data_dir.join("layers").join(format!("{}.{}", id.sandbox_id, id.generation))
    }

    /// The layer of a sandbox's last generation, which must not run. Blocks.
    pub(super) fn find_last(&self, sandbox_id: &str) -> Result<StoredLayer, LayerError> {
        let of_record = self
            .record(sandbox_id)
            .read_spec()?
            .map(|spec| LayerId::new(sandbox_id, record::origin(&spec.sandbox)));
        self.find(&of_record.or_else(|| self.newest(sandbox_id)).ok_or(LayerError::Missing)?)
    }

    /// A layer that no process uses. Blocks.
    pub(super) fn find(&self, id: &LayerId) -> Result<StoredLayer, LayerError> {
        // Until its generation is removed, the layer may still be in `work/`, and only that generation's record describes it.
        let kept = self.path(id);
        let last = self
            .record(&id.sandbox_id)
            .read_spec()?
            .filter(|spec| record::origin(&spec.sandbox) == id.generation);
        let dir = match last.as_ref().and_then(seal::layer_dir) {
            Some(dir) if !kept.try_exists()? => dir.to_owned(),
            _ => kept,
        };
        let spec = match last {
            Some(spec) => spec,
            None => record::read(&dir)?.ok_or(LayerError::Missing)?,
        };
        record::check(&dir, spec, &self.boot_id)
    }

    /// Keeps the layer of a generation that is being removed, if the leader wants it. Blocks.
    pub(super) fn release(&self, spec: &ShimSpec) -> Result<(), FileFault> {
        let Some(dir) = seal::layer_dir(spec) else { return Ok(()) };
        let id = LayerId::new(&spec.sandbox.sandbox_id, record::origin(&spec.sandbox));
        let kept = self.path(&id);
        let _lock = self.table.lock().resting.remove(&id.sandbox_id);
        if self.is_unwanted(&id) || (dir != kept && !self.table.lock().wanted.contains_key(&id)) {
            return if dir == kept { self.delete(&id) } else { Ok(()) };
        }
        record::keep(&self.record(&id.sandbox_id), dir, &kept)?;
        if kept.exists() {
            self.seal_in(&kept, spec);
            self.remember(id, Some(spec));
        }
        Ok(())
    }

    /// Deletes all layers of a sandbox that does not run. `work` is its directory in `work/`. Blocks.
    pub(super) fn discard(&self, sandbox_id: &str, work: &Path) -> Result<(), FileFault> {
        record::delete(work)?;
        self.table.lock().resting.remove(sandbox_id);
        while let Some(id) = self.newest(sandbox_id) {
            self.delete(&id)?;
        }
        Ok(())
    }

    /// Makes the layer of a container that is frozen or has exited survive a power cut, soon, and keeps its image. Blocks.
    pub(super) fn seal(&self, spec: &ShimSpec) {
        if let Some(dir) = seal::layer_dir(spec) {
            let lock = self.lock_image(spec).map(|lock| (spec.sandbox.sandbox_id.clone(), lock));
            self.table.lock().resting.extend(lock);
            self.seal_in(dir, spec);
        }
    }

    /// Completes the seals as they come. Never returns.
    pub(super) async fn keep_sealing(self: Arc<Self>) {
        loop {
            self.has_seals.notified().await;
            tokio::time::sleep(SEAL_DELAY).await;
            let layers = Arc::clone(&self);
            blocking(move || layers.complete_seals()).await;
        }
    }

    /// Blocks.
    pub(super) fn complete_seals(&self) {
        let seals = std::mem::take(&mut *self.seals.lock());
        if let Err(error) = seal::complete(seals) {
            tracing::warn!(%error, "cannot sync the files of stopped containers; they will not survive a reboot");
        }
    }

    fn seal_in(&self, dir: &Path, spec: &ShimSpec) {
        // Nobody knows what an earlier boot has left of an unsealed one.
        if spec.boot_id != self.boot_id {
            return;
        }
        match seal::begin(dir) {
            Ok(pending) => self.seals.lock().extend(pending),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(sandbox_id = spec.sandbox.sandbox_id, %error, "cannot seal a container's files")
            }
        }
        let mut seals = self.seals.lock();
        if seals.len() >= MAX_PENDING_SEALS {
            seals.retain(Pending::is_wanted);
        }
        let is_full = seals.len() >= MAX_PENDING_SEALS;
        drop(seals);
        if is_full { self.complete_seals() } else { self.has_seals.notify_one() }
    }

    fn record(&self, sandbox_id: &str) -> SandboxDir {
        SandboxDir::new(self.data_dir.join("sandboxes").join(sandbox_id))
    }

    fn is_unwanted(&self, id: &LayerId) -> bool {
        let table = self.table.lock();
        table.has_plan && !table.wanted.contains_key(id)
    }

    /// Whether the volume store has a layer's files.
    pub(super) fn is_copied(&self, id: &LayerId) -> bool {
        self.table.lock().wanted.get(id) == Some(&true)
    }

    /// Whether a generation that continues with this layer has not been removed yet. Blocks.
    fn is_in_use(&self, id: &LayerId) -> bool {
        let record = self.record(&id.sandbox_id).read_spec();
        record.map_or(true, |spec| {
            spec.is_some_and(|spec| spec.sandbox.layer_generation == Some(id.generation))
        })
    }

    /// Adds a stored layer to the table, and keeps its image. Blocks.
    fn remember(&self, id: LayerId, spec: Option<&ShimSpec>) {
        let lock = spec.and_then(|spec| self.lock_image(spec));
        self.table.lock().stored.insert(id, lock);
    }

    /// `None` if the image is gone. A start then pulls it. Blocks.
    fn lock_image(&self, spec: &ShimSpec) -> Option<Arc<ImageLock>> {
        let path = spec.container.as_ref()?.layers_lock.clone();
        let table = self.table.lock();
        let known = table
            .stored
            .values()
            .flatten()
            .chain(table.resting.values())
            .find(|lock| lock.path == path)
            .cloned();
        drop(table);
        known.or_else(|| {
            let file = File::open(&path).ok().filter(|file| file.try_lock_shared().is_ok())?;
            Some(Arc::new(ImageLock { path, _file: file }))
        })
    }

    async fn delete_if(self: &Arc<Self>, id: LayerId, is_due: fn(&Self, &LayerId) -> bool) {
        let turn = self.turn(&id.sandbox_id, false).await;
        let layers = Arc::clone(self);
        blocking(move || {
            let _turn = turn;
            if is_due(&layers, &id)
                && !layers.is_in_use(&id)
                && let Err(fault) = layers.delete(&id)
            {
                tracing::error!(
                    sandbox_id = id.sandbox_id,
                    fault = with_causes(&fault),
                    "cannot delete a kept layer; will retry"
                );
            }
        })
        .await;
    }

    /// Blocks.
    fn delete(&self, id: &LayerId) -> Result<(), FileFault> {
        record::delete(&self.path(id))?;
        self.table.lock().stored.remove(id);
        Ok(())
    }
}
