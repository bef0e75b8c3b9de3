//! Finds, moves and deletes the directory of a writable layer. Everything here blocks.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::container::ContainerSpec;
use sandkeeper_agent_shim::{SandboxDir, ShimSpec, seal};

/// The upper directory and the work directory of the overlay.
const UPPER: &str = "fs";
const WORK: &str = "work";

/// A writable layer that no process uses.
#[derive(Clone, Debug)]
pub(in crate::runtime) struct StoredLayer {
    pub(in crate::runtime) dir: PathBuf,
    /// The generation that has used it last.
    pub(in crate::runtime) sandbox: SandboxSpec,
    /// That generation's container, with the present paths of the layer.
    pub(in crate::runtime) container: ContainerSpec,
}

/// Why a layer cannot be used.
#[derive(Debug, thiserror::Error)]
pub(in crate::runtime) enum LayerError {
    #[error("its agent has deleted them, most likely to free disk space")]
    Missing,
    #[error("its machine has lost power or crashed while they were in use")]
    Unsealed,
    /// It may be readable later.
    #[error("cannot read the record of its files: {0}")]
    Unreadable(#[from] io::Error),
}

/// The generation that has created the layer of a sandbox.
pub(super) fn origin(sandbox: &SandboxSpec) -> u64 {
    sandbox.layer_generation.unwrap_or(sandbox.generation)
}

/// The layer in `dir`, which `spec` has used last.
pub(super) fn check(dir: &Path, spec: ShimSpec, boot_id: &str) -> Result<StoredLayer, LayerError> {
    let mut container = spec.container.ok_or(LayerError::Missing)?;
    container.overlay.upper = dir.join(UPPER);
    container.overlay.work = dir.join(WORK);
    if !container.overlay.upper.try_exists()? {
        return Err(LayerError::Missing);
    }
    if spec.boot_id != boot_id && !seal::is_sealed(dir) {
        return Err(LayerError::Unsealed);
    }
    Ok(StoredLayer { dir: dir.to_owned(), sandbox: spec.sandbox, container })
}

/// The record in the directory of a kept layer.
pub(super) fn read(dir: &Path) -> io::Result<Option<ShimSpec>> {
    SandboxDir::new(dir.to_owned()).read_spec()
}

/// Moves the layer in `from` to `to`, together with the sandbox's record. A link needs no disk space, and the disk may be full.
pub(super) fn keep(record: &SandboxDir, from: &Path, to: &Path) -> Result<(), FileFault> {
    // An earlier attempt may have moved it, and an eviction may have deleted it.
    if !from.join(UPPER).exists() {
        return Ok(());
    }
    let source = record.spec();
    let linked = SandboxDir::new(from.to_owned()).spec();
    let next = linked.with_extension("next");
    files::remove(&next)?;
    File::open(&source)
        .and_then(|file| file.sync_data())
        .and_then(|()| fs::hard_link(&source, &next))
        .and_then(|()| fs::rename(&next, &linked))
        .map_err(FileFault::of("link", &linked))?;
    files::sync_dir(from)?;
    if from != to {
        delete(to)?;
        fs::rename(from, to).map_err(FileFault::of("move", from))?;
        files::sync_dir(to.parent().unwrap_or(to))?;
    }
    Ok(())
}

/// Deletes a layer, so that a crash leaves all of it or nothing that would be used.
pub(super) fn delete(dir: &Path) -> Result<(), FileFault> {
    match fs::rename(dir.join(UPPER), dir.join("deleted")) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Ok(()) => files::sync_dir(dir)?,
        // On a full disk, the layer is at least no longer trusted after a crash.
        Err(_) => files::remove(&dir.join(seal::FILE))?,
    }
    files::remove(dir)
}
