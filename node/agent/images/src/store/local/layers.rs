//! Unpacked layers, in the format of overlayfs.
//!
//! A layer is applied to an overlay of those below it. The kernel then writes the whiteouts, and entries can refer to
//! the links and files of lower layers.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use flate2::bufread::MultiGzDecoder;
use rustix::fs::{XattrFlags, lsetxattr};
use rustix::io::Errno;
use sandkeeper_agent_base::files::{self, Durability};
use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_shim::{read_record, write_record};
use sandkeeper_archive::Compression;
use sandkeeper_async::blocking;
use sandkeeper_builder::exact::{self, Content};
use sandkeeper_image_format::manifest::Digesting;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::apply::{ApplyError, Limits, apply};
use super::collect::lock_unused;
use super::read_ahead::ReadAhead;
use super::{EMPTY, LAYERS, Store, TMP, file_name, lock_shared};
use crate::store::types::{Layer, UnpackError};

const RECORD: &str = "layer.json";
pub(super) const FILES: &str = "fs";
/// A layer may unpack to this many times its size, plus [`EXPANSION_ALLOWANCE`]. Ordinary layers reach about 3.
const MAX_EXPANSION: u64 = 100;
/// Allows for preallocated files, such as those of a database.
const EXPANSION_ALLOWANCE: u64 = 4 << 30;
/// The pause between two syncs while a layer is unpacked.
const SYNC_PAUSE: Duration = Duration::from_millis(100);
/// How long to wait for another process to unpack a layer.
const CLAIM_WAIT: Duration = Duration::from_mins(2);
const CLAIM_POLL: Duration = Duration::from_millis(20);

/// `layer.json`.
#[derive(Debug, Serialize, Deserialize)]
struct LayerRecord {
    version: u32,
    /// The directory names of the layers below it, the uppermost first.
    below: Vec<String>,
    /// Its approximate disk usage.
    bytes: u64,
}

/// The unpacked layers of an image, which stay until this is dropped.
#[derive(Debug)]
pub struct Layers {
    /// The directories with their files, the uppermost first. Never empty.
    pub lower: Vec<PathBuf>,
    /// Another process keeps the layers by holding a shared `flock` on this path.
    pub lock_path: PathBuf,
    ids: IdMap,
    _lock: File,
}

impl Layers {
    /// An overlay of these layers whose changes last.
    pub fn overlay(&self, upper: PathBuf, work: PathBuf) -> Overlay {
        let rootless = matches!(self.ids, IdMap::Rootless(_));
        Overlay {
            lower: self.lower.clone(),
            upper,
            work,
            volatile: false,
            rootless,
            no_redirects: false,
            redirects: false,
            one_device: false,
        }
    }

    /// Creates an empty writable layer in `dir`, which need not survive a crash of the host. Blocks.
    pub fn scratch_overlay(&self, dir: &Path) -> io::Result<Overlay> {
        let upper = dir.join(FILES);
        let work = dir.join("work");
        let root = self.ids.host(0);
        fs::create_dir(&upper)?;
        fs::create_dir(&work)?;
        // The overlay's root directory gets these attributes.
        fs::set_permissions(&upper, Permissions::from_mode(0o755))?;
        chown(&upper, Some(root), Some(root))?;
        Ok(Overlay { volatile: true, ..self.overlay(upper, work) })
    }

    /// Gives a writable layer that is still empty the attributes of the image's root directory, which overlayfs ignores.
    /// `ids`: those of the container. Blocks.
    pub fn inherit_root(&self, upper: &Path, ids: IdMap) -> io::Result<()> {
        if upper.read_dir()?.next().is_some() {
            return Ok(());
        }
        let Some(top) = self.lower.first().filter(|top| top.ends_with(FILES)) else {
            return chown(upper, Some(ids.host(0)), Some(ids.host(0)));
        };
        let root = fs::metadata(top)?;
        let map = |id: u32| ids.host(id.saturating_sub(self.ids.host(0)));
        chown(upper, Some(map(root.uid())), Some(map(root.gid())))?;
        for name in exact::attribute_names(top)?.iter().filter(|name| Content::Layer.keeps(name)) {
            lsetxattr(
                upper,
                name,
                &exact::map_ids(name, exact::attribute(top, name)?, map),
                XattrFlags::empty(),
            )?;
        }
        fs::set_permissions(upper, root.permissions())
    }
}

/// Applies the layer in `blob` to an overlay that is not mounted. `check` is asked before more bytes are written. Blocks.
pub fn unpack_into(
    blob: File,
    overlay: &Overlay,
    ids: IdMap,
    check: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    let limits = Limits { bytes: max_unpacked(&blob)?, content: Content::Layer, check };
    apply(&mut decompress(blob)?, &overlay.open_detached()?, ids, &limits).map(drop).map_err(io::Error::from)
}

/// Unpacks the untrusted archive of a container engine's data into the directory `top`, within the limits of a layer.
/// `check` is asked before more bytes are written. Blocks.
pub fn unpack_nested(
    archive: File,
    top: &File,
    ids: IdMap,
    check: &dyn Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    let limits = Limits { bytes: max_unpacked(&archive)?, content: Content::Nested, check };
    apply(&mut decompress(archive)?, top, ids, &limits).map(drop).map_err(io::Error::from)
}

pub(super) fn max_unpacked(blob: &File) -> io::Result<u64> {
    Ok(blob.metadata()?.len() * MAX_EXPANSION + EXPANSION_ALLOWANCE)
}

impl Store {
    pub(crate) fn is_unpacked(&self, chain_id: &str) -> io::Result<bool> {
        self.protect(self.path(LAYERS, chain_id))
    }

    pub(crate) fn usage(&self, chain_id: &str) -> io::Result<u64> {
        Ok(read_record::<LayerRecord>(&self.path(LAYERS, chain_id).join(RECORD))?
            .map_or(0, |record| record.bytes))
    }

    /// The paths of the layers below the one at `path`, the uppermost first.
    pub(super) fn below(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(names_below(path)?.iter().map(|name| self.dir.join(LAYERS).join(name)).collect())
    }

    /// Locks a layer, and thereby those below it. An empty id stands for an image without layers.
    pub(crate) fn layers(&self, chain_id: &str) -> io::Result<Layers> {
        let top = if chain_id.is_empty() { self.dir.join(EMPTY) } else { self.path(LAYERS, chain_id) };
        let removed = || io::Error::new(ErrorKind::NotFound, "the image was removed meanwhile");
        let lock = lock_shared(&top)?.ok_or_else(removed)?;
        let mut lower = vec![if chain_id.is_empty() { top.clone() } else { top.join(FILES) }];
        lower.extend(self.below(&top)?.iter().map(|layer| layer.join(FILES)));
        Ok(Layers { lower, lock_path: top, ids: self.ids, _lock: lock })
    }

    /// Unpacks a layer on top of `below`. Dropping the future stops the work.
    pub(crate) async fn unpack_one(&self, layer: &Layer, below: &str) -> Result<(), UnpackError> {
        self.add_layer(layer, below, Self::extract).await
    }

    /// Adds a layer, unless it exists. `write` has the arguments of [`Self::extract`].
    pub(super) async fn add_layer(
        &self,
        layer: &Layer,
        below: &str,
        write: impl FnOnce(&Self, &Layer, &str, &Path, &CancellationToken) -> Result<u64, UnpackError>
        + Send
        + 'static,
    ) -> Result<(), UnpackError> {
        let store = self.clone();
        let layer = layer.clone();
        let below = below.to_owned();
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        blocking(move || {
            let fault = |error| UnpackError::Store(store.fault(error));
            let _claim = store.claim(&layer, &cancelled).map_err(fault)?;
            if store.is_unpacked(&layer.chain_id).map_err(fault)? {
                return Ok(());
            }
            let dir = store.dir.join(TMP).join(Uuid::new_v4().to_string());
            let created =
                store.lock().and_then(|_lock| fs::create_dir(&dir).and_then(|()| lock_shared(&dir)));
            let _lock = created.map_err(fault)?;
            let unpacked = write(&store, &layer, &below, &dir, &cancelled);
            let committed =
                unpacked.and_then(|bytes| store.commit(&layer, &below, &dir, bytes).map_err(fault));
            committed.and(files::remove(&dir).map_err(|removal| fault(removal.source)))
        })
        .await
    }

    /// [`Self::check_space`], for work that can be cancelled.
    pub(crate) fn check_space_unless(&self, cancelled: &CancellationToken, bytes: u64) -> io::Result<()> {
        if cancelled.is_cancelled() { Err(io::Error::other("cancelled")) } else { self.check_space(bytes) }
    }

    /// Waits while another process that shares the store unpacks the layer, and then keeps others waiting.
    ///
    /// `None`: that process takes too long, and may be stopped. Unpacking twice is safe.
    fn claim(&self, layer: &Layer, cancelled: &CancellationToken) -> io::Result<Option<File>> {
        // With the blob in the name, an image that only claims to have this layer delays nobody.
        let name = [&layer.blob.digest, &layer.chain_id]
            .map(|digest| format!("{:.80}", file_name(digest)))
            .join("+");
        let path = self.dir.join(TMP).join(name);
        let until = Instant::now() + CLAIM_WAIT;
        while !cancelled.is_cancelled() && Instant::now() < until {
            // A collection removes the directory once nobody holds it.
            fs::create_dir_all(&path)?;
            if let Some(claim) = lock_unused(&path)? {
                return Ok(Some(claim));
            }
            thread::sleep(CLAIM_POLL);
        }
        Ok(None)
    }

    /// Writes a layer's files into `dir`, and returns their size.
    fn extract(
        &self,
        layer: &Layer,
        below: &str,
        dir: &Path,
        cancelled: &CancellationToken,
    ) -> Result<u64, UnpackError> {
        let fault = |error| UnpackError::Store(self.fault(error));
        let lower = self.layers(below).map_err(fault)?;
        let root = lower.scratch_overlay(dir).and_then(|overlay| overlay.open_detached()).map_err(fault)?;
        let blob = File::open(self.blob_path(&layer.blob.digest)).map_err(fault)?;
        let bytes = max_unpacked(&blob).map_err(fault)?;
        let check = |bytes| self.check_space_unless(cancelled, bytes);
        let limits = Limits { bytes, content: Content::Layer, check: &check };
        // One thread decompresses, a second one hashes, and this one writes the files.
        let pipeline = || {
            thread::scope(|threads| {
                let mut tar = Digesting::like(&layer.diff_id, ReadAhead::new(threads, decompress(blob)?)?);
                let applied = thread::scope(|threads| {
                    ReadAhead::new(threads, &mut tar).map(|mut tar| apply(&mut tar, &root, self.ids, &limits))
                })?;
                Ok((applied, tar.finish()))
            })
        };
        let (applied, digest) = while_syncing(dir, pipeline).map_err(fault)?;
        match applied {
            Ok(bytes) => layer.verify(&digest).map(|()| bytes),
            Err(ApplyError { error, .. }) if is_host_fault(&error) => Err(fault(error)),
            Err(ApplyError { entry, error }) => {
                let entry = entry.map_or_default(|path| format!(", entry {path}"));
                Err(UnpackError::Corrupt(format!(
                    "cannot unpack layer {}{entry}: {error}",
                    layer.blob.digest
                )))
            }
        }
    }

    /// Makes the layer in `dir` durable, and gives it its name.
    fn commit(&self, layer: &Layer, parent: &str, dir: &Path, bytes: u64) -> io::Result<()> {
        let mut below = Vec::new();
        if !parent.is_empty() {
            below.push(file_name(parent));
            below.extend(names_below(&self.path(LAYERS, parent))?);
        }
        write_record(&dir.join(RECORD), &LayerRecord { version: 1, below, bytes }, Durability::UntilReboot)
            .and_then(|()| files::remove(&dir.join("work")))
            .map_err(|fault| fault.source)?;
        rustix::fs::syncfs(File::open(dir)?)?;
        let _lock = self.lock()?;
        let path = self.path(LAYERS, &layer.chain_id);
        // Another process may have unpacked the same layer.
        if !path.exists() {
            fs::rename(dir, &path)?;
        }
        self.protect(path).map(drop)
    }
}

/// Keeps the disk writing during `work`, so that the sync after it has little left to wait for.
pub(super) fn while_syncing<T>(dir: &Path, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(dir)?;
    let (working, done) = mpsc::channel::<()>();
    let syncs = thread::Builder::new().spawn(move || {
        while done.recv_timeout(SYNC_PAUSE) == Err(RecvTimeoutError::Timeout) {
            rustix::fs::syncfs(&dir)?;
        }
        io::Result::Ok(())
    })?;
    let result = work();
    drop(working);
    // A later sync would not report the same error again.
    syncs.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(result)
}

fn names_below(layer: &Path) -> io::Result<Vec<String>> {
    Ok(read_record::<LayerRecord>(&layer.join(RECORD))?.map_or_default(|record| record.below))
}

/// Detects the compression by content, because archives often state the wrong media type.
pub(super) fn decompress(blob: File) -> io::Result<Box<dyn Read + Send>> {
    let mut blob = BufReader::with_capacity(256 * 1024, blob);
    Ok(match Compression::detect(blob.fill_buf()?) {
        Some(Compression::Gzip) => Box::new(MultiGzDecoder::new(blob)),
        Some(Compression::Zstd) => Box::new(zstd::Decoder::with_buffer(blob)?),
        _ => Box::new(blob),
    })
}

/// Whether another host could unpack the layer.
pub(crate) fn is_host_fault(error: &io::Error) -> bool {
    let host_faults =
        [Errno::IO, Errno::DQUOT, Errno::ROFS, Errno::NOMEM, Errno::MFILE, Errno::NFILE, Errno::UCLEAN];
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::Unsupported)
        || Errno::from_io_error(error).is_some_and(|errno| host_faults.contains(&errno))
}
