//! Garbage collection. An entry stays if a name references it, a process has locked it, or it is recent.
//!
//! Recent entries let the next attempt resume an interrupted pull. A lease that ends backdates its entries.

use std::collections::HashSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use sandkeeper_agent_base::files;
use uuid::Uuid;

use super::names::Named;
use super::{BLOBS, LAYERS, PARTIAL, Store, TMP, if_exists, is_at};
use crate::KEPT_FOR;

impl Store {
    /// Releases what the lease holds, and removes those parts that have got no name.
    pub(crate) fn end_lease(&self) -> io::Result<()> {
        let held = self.held.as_ref().map_or_default(|held| std::mem::take(&mut *held.lock()));
        for file in held.into_values() {
            file.set_modified(SystemTime::UNIX_EPOCH)?;
            // A child process that is being started may share the descriptor.
            file.unlock()?;
        }
        self.collect()
    }

    /// Backdates what a name references. A pull that was killed after it wrote the name has not ended its lease.
    pub(super) fn backdate(&self, named: &Named) -> io::Result<()> {
        let mut entries: Vec<_> = named.blobs.iter().map(|digest| self.path(BLOBS, digest)).collect();
        for layer in self.list(LAYERS)? {
            if named.layers.iter().any(|top| self.path(LAYERS, top) == layer.with_extension("")) {
                entries.extend(self.below(&layer)?);
                entries.push(layer);
            }
        }
        for path in entries {
            if_exists(File::open(path).and_then(|entry| entry.set_modified(SystemTime::UNIX_EPOCH)))?;
        }
        Ok(())
    }

    /// The names of the images whose top layer a container or a pull has locked.
    pub(crate) fn in_use(&self) -> io::Result<Vec<String>> {
        let mut locked = HashSet::new();
        for layer in self.list(LAYERS)? {
            if lock_unused(&layer)?.is_none() {
                locked.insert(layer.with_extension(""));
            }
        }
        let mut names = self.all_names()?;
        names.retain(|named| named.layers.iter().any(|layer| locked.contains(&self.path(LAYERS, layer))));
        Ok(names.into_iter().map(|named| named.name).collect())
    }

    /// Removes everything that is unused, including what a killed process was unpacking.
    pub(crate) fn collect(&self) -> io::Result<()> {
        let Some(lock) = if_exists(self.lock())? else { return Ok(()) };
        let mut named = HashSet::new();
        for name in self.all_names()? {
            named.extend(name.blobs.iter().map(|digest| self.path(BLOBS, digest)));
            named.extend(name.layers.iter().map(|chain_id| self.path(LAYERS, chain_id)));
        }
        for blob in [self.list(BLOBS)?, self.list(PARTIAL)?].concat() {
            if !named.contains(&blob) {
                self.discard(&blob)?;
            }
        }
        self.discard_layers(&named)?;
        let discarded = self.list(TMP)?;
        // Deleting large trees must not delay pulls.
        drop(lock);
        for path in discarded {
            if let Some(_lock) = lock_unused(&path)? {
                files::remove(&path).map_err(|fault| fault.source)?;
            }
        }
        self.collect_contents()
    }

    /// Visits children before their parents, so that no layer ever lacks one below it.
    fn discard_layers(&self, named: &HashSet<PathBuf>) -> io::Result<()> {
        let mut layers = Vec::new();
        for path in self.list(LAYERS)? {
            layers.push((self.below(&path)?, path));
        }
        layers.sort_by_key(|(below, _)| std::cmp::Reverse(below.len()));
        let mut needed = HashSet::new();
        for (below, path) in layers {
            // The extension is the layer's variant.
            let is_needed = needed.contains(&path) || named.contains(&path.with_extension(""));
            let was_discarded = if is_needed { false } else { self.discard(&path)? };
            if !was_discarded {
                needed.extend(below);
            }
        }
        Ok(())
    }

    /// Moves an entry to `tmp/` unless it is locked or recent, and returns whether it did.
    fn discard(&self, path: &Path) -> io::Result<bool> {
        let Some(lock) = lock_unused(path)? else { return Ok(false) };
        let is_old = lock.metadata()?.modified()?.elapsed().is_ok_and(|age| age > KEPT_FOR.unsigned_abs());
        if is_old {
            self.note_removal(path)?;
            fs::rename(path, self.dir.join(TMP).join(Uuid::new_v4().to_string()))?;
        }
        lock.unlock()?;
        Ok(is_old)
    }
}

/// Locks an entry exclusively. `None`: it is in use, or gone.
pub(super) fn lock_unused(path: &Path) -> io::Result<Option<File>> {
    let Some(file) = if_exists(File::open(path))? else { return Ok(None) };
    match file.try_lock() {
        Ok(()) => Ok(is_at(&file, path)?.then_some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
