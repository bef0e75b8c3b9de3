//! The agent's own image store. Several agents and `agent image` may use one directory at the same time.
//!
//! ```text
//! names/<hash of the name>   a name, its target, and everything that it keeps ([`names`])
//! blobs/<digest>             verified blobs
//! layers/<chain id>/         fs/ and layer.json: an unpacked layer ([`layers`])
//!                            or a layer of placeholders, with its table of contents ([`placeholders`])
//! contents/<scope>/          the contents of placeholders ([`contents`])
//! partial/                   blobs that are being downloaded
//! tmp/                       layers that are being unpacked or deleted
//! ```
//! The name of a namespace's blob or layer ends with its scope.
//!
//! An entry is synced and then renamed into place, so it is complete if it exists. Whoever uses an entry holds a shared
//! `flock` on it, which the garbage collector respects ([`collect`]), and which a crash releases.
//!
//! Methods that are not `async` block.

mod apply;
mod collect;
mod contents;
mod index;
mod layers;
mod names;
mod placeholders;
mod read_ahead;
mod writer;

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_async::blocking;
use sandkeeper_image_format::error::ImageError;
use sandkeeper_image_format::manifest::{self, MAX_DOCUMENT_BYTES};
use sandkeeper_volumes::Reserve;
use sandkeeper_volumes::disk_space::{INODES_LEFT, Level, MIB, Space};

pub(crate) use self::apply::{Limits, apply};
pub(crate) use self::contents::{Contents, Receiver, is_damage};
pub(crate) use self::index::{Content, ContentName, MAX_INDEX_BYTES, Table, build_index};
pub(crate) use self::layers::is_host_fault;
pub use self::layers::{Layers, unpack_into, unpack_nested};
pub use self::placeholders::is_placeholder;
pub(crate) use self::placeholders::{is_on_demand, on_demand_id};
pub(crate) use self::writer::Writer;
use crate::scope::Scope;

const NAMES: &str = "names";
const BLOBS: &str = "blobs";
const LAYERS: &str = "layers";
const CONTENTS: &str = "contents";
const PARTIAL: &str = "partial";
const TMP: &str = "tmp";
/// The only layer of an image that has none.
const EMPTY: &str = "empty";

/// A store in a directory.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    dir: Arc<Path>,
    /// The map under which layers are unpacked.
    pub(crate) ids: IdMap,
    scope: Scope,
    reserve: Reserve,
    /// The locks of its lease. `None`: it has no lease.
    held: Option<Arc<Mutex<HashMap<PathBuf, File>>>>,
}

/// A directory that is removed when this is dropped, which blocks. The collector removes that of a killed process.
pub(crate) struct Scratch {
    dir: tempfile::TempDir,
    _lock: Option<File>,
}

impl Scratch {
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl Store {
    /// The store in `dir`, an absolute path. The first write creates it.
    pub(crate) fn new(dir: &Path, ids: IdMap, reserve: Reserve) -> Self {
        Self { dir: dir.into(), ids, scope: Scope::default(), reserve, held: None }
    }

    pub(crate) fn scoped(&self, scope: Scope) -> Self {
        Self { scope, ..self.clone() }
    }

    pub(crate) fn blob_path(&self, digest: &str) -> PathBuf {
        self.path(BLOBS, &self.scope.key(digest))
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.dir
    }

    /// Runs blocking methods off the async runtime.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ImageError> {
        let store = self.clone();
        blocking(move || work(&store)).await.map_err(|error| self.fault(error))
    }

    fn fault(&self, error: io::Error) -> ImageError {
        ImageError::Store(FileFault::of("use the image store", &self.dir)(error))
    }

    /// The path of an entry. `key` is untrusted.
    fn path(&self, kind: &str, key: &str) -> PathBuf {
        self.dir.join(kind).join(file_name(key))
    }

    /// The paths of all entries of a kind.
    fn list(&self, kind: &str) -> io::Result<Vec<PathBuf>> {
        if_exists(fs::read_dir(self.dir.join(kind)))?
            .into_iter()
            .flatten()
            .map(|entry| Ok(entry?.path()))
            .collect()
    }

    /// Creates the directories. Only this user may enter them, because layers contain setuid programs.
    pub(crate) fn create(&self) -> io::Result<()> {
        for kind in ["", NAMES, BLOBS, LAYERS, PARTIAL, TMP, EMPTY] {
            files::create_private_directory(&self.dir.join(kind)).map_err(|fault| fault.source)?;
        }
        Ok(())
    }

    /// A store that locks every entry that it creates or finds, until it is dropped or [`Self::end_lease`] is called.
    pub(super) fn leased(&self) -> io::Result<Self> {
        self.create()?;
        Ok(Self { held: Some(Arc::default()), ..self.clone() })
    }

    /// A new directory for temporary files.
    pub(crate) fn scratch(&self) -> io::Result<Scratch> {
        self.create()?;
        // A collection removes what is not locked.
        let _lock = self.lock()?;
        let dir = tempfile::tempdir_in(self.dir.join(TMP))?;
        Ok(Scratch { _lock: lock_shared(dir.path())?, dir })
    }

    /// Adds an entry to the lease, if the store has one. Returns whether the entry exists.
    fn protect(&self, path: PathBuf) -> io::Result<bool> {
        let Some(held) = &self.held else { return path.try_exists() };
        let Some(file) = lock_shared(&path)? else { return Ok(false) };
        held.lock().insert(path, file);
        Ok(true)
    }

    /// Excludes garbage collections and changes of names until the file is closed.
    fn lock(&self) -> io::Result<File> {
        let directory = File::open(&self.dir)?;
        directory.lock()?;
        Ok(directory)
    }

    pub(super) fn size(&self, digest: &str) -> io::Result<Option<u64>> {
        let path = self.blob_path(digest);
        self.protect(path.clone())?;
        Ok(if_exists(fs::metadata(path))?.map(|blob| blob.len()))
    }

    pub(crate) fn document(&self, digest: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = if_exists(File::open(self.blob_path(digest)))? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.take(MAX_DOCUMENT_BYTES as u64).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    /// Fails unless the disk can take `bytes` more.
    pub(crate) fn check_space(&self, bytes: u64) -> io::Result<()> {
        self.check_level(Level::Writes, bytes)
    }

    /// Fails if `bytes` more would take the disk below `level`.
    pub(crate) fn check_level(&self, level: Level, bytes: u64) -> io::Result<()> {
        let space = Space::of(&self.dir)?.outside(self.reserve);
        if space.has_inodes() && space.lacking(level, bytes) == 0 {
            return Ok(());
        }
        let reason = format!(
            "not enough disk space: the image would leave less than {} MiB or {INODES_LEFT} inodes free outside the \
             agent's --disk-reserve",
            level.bytes(space.total) / MIB
        );
        Err(io::Error::new(ErrorKind::StorageFull, reason))
    }
}

/// A file name for any text. Digests stay readable, and the `/` of a layer's variant becomes a dot.
fn file_name(key: &str) -> String {
    let is_plain =
        key.starts_with("sha") && key.chars().all(|c| c.is_ascii_alphanumeric() || ":/".contains(c));
    if is_plain && key.len() < 200 {
        return key.replace(':', "-").replace('/', ".");
    }
    manifest::digest(key.as_bytes()).replace("sha256:", "")
}

/// Maps `NotFound` to `None`.
fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Protects an entry until the file is closed. `None`: it does not exist.
fn lock_shared(path: &Path) -> io::Result<Option<File>> {
    let Some(file) = if_exists(File::open(path))? else { return Ok(None) };
    file.lock_shared()?;
    Ok(is_at(&file, path)?.then_some(file))
}

/// Whether a file still has this name. The previous holder of its lock may have moved it.
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    Ok(if_exists(fs::metadata(path))?.map(|named| named.ino()) == Some(file.metadata()?.ino()))
}
