//! Marks a writable layer whose files are all on disk.
//!
//! A container's root is mounted `volatile`, so a power cut may leave any mixture of old and new files. After a reboot, a
//! layer is therefore used only if it has this mark. The mark is removed before any process can write again.
//!
//! The mark is a file beside the layer. It is created empty before the sync, and gets its content through the same
//! descriptor afterwards. If it was removed meanwhile, that write has no effect. Everything here blocks.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::files::ShimSpec;

pub const FILE: &str = "sealed";

/// The directory with a container's writable layer, unless that is on a volume.
pub fn layer_dir(spec: &ShimSpec) -> Option<&Path> {
    let overlay = &spec.container.as_ref()?.overlay;
    overlay.upper.parent().filter(|_| overlay.volatile && !spec.sandbox.build)
}

/// A seal that takes effect with [`complete`].
#[derive(Debug)]
pub struct Pending(File);

impl Pending {
    /// Whether its layer is still there and unchanged.
    pub fn is_wanted(&self) -> bool {
        self.0.metadata().is_ok_and(|file| file.nlink() > 0)
    }
}

/// Begins to seal the layer in `dir`, which no process may change any more. `None`: it is sealed already.
pub fn begin(dir: &Path) -> io::Result<Option<Pending>> {
    let file = File::options().append(true).create(true).open(dir.join(FILE))?;
    Ok((file.metadata()?.len() == 0).then_some(Pending(file)))
}

/// Syncs layers of one file system, and seals those that are still unchanged.
pub fn complete(mut seals: Vec<Pending>) -> io::Result<()> {
    seals.retain(Pending::is_wanted);
    let Some(first) = seals.first() else { return Ok(()) };
    rustix::fs::syncfs(&first.0)?;
    seals.iter_mut().try_for_each(|seal| seal.0.write_all(b"1\n"))?;
    seals.iter().try_for_each(|seal| seal.0.sync_data())
}

pub fn is_sealed(dir: &Path) -> bool {
    fs::metadata(dir.join(FILE)).is_ok_and(|file| file.len() > 0)
}

/// Removes the mark of a container's layer, durably.
pub fn remove(spec: &ShimSpec) -> io::Result<()> {
    let Some(dir) = layer_dir(spec) else { return Ok(()) };
    match fs::remove_file(dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(dir)?.sync_all()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_that_was_removed_during_its_sync_does_not_seal_later_writes() {
        let dir = tempfile::tempdir().unwrap();
        let early = begin(dir.path()).unwrap().unwrap();
        fs::remove_file(dir.path().join(FILE)).unwrap();
        let late = begin(dir.path()).unwrap().unwrap();
        complete(vec![early]).unwrap();
        assert!(!is_sealed(dir.path()));
        complete(vec![late]).unwrap();
        assert!(is_sealed(dir.path()) && begin(dir.path()).unwrap().is_none());
    }
}
