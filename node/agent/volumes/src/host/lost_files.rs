//! Gives a sandbox the files that a repair has displaced.

use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::{fs, io};

use uuid::Uuid;

use crate::record::Record;

/// Moves the file system's `lost+found`, unless it is empty, to where the sandbox sees it. Returns whether the file
/// system may have changed. A failure does not prevent the mount, and the next mount tries again.
pub(super) fn expose(root: &Path, data: &Path, record: &Record) -> bool {
    // The container of a disk sees only the overlay's upper directory.
    let upper = data.join("upper");
    let visible = if record.allows_setuid && is_dir(&upper) { &upper } else { data };
    move_into(&root.join("lost+found"), visible).unwrap_or_else(|error| {
        tracing::warn!(volume = record.name, "cannot move lost+found into the volume: {error}");
        true
    })
}

/// The contents of a volume are untrusted, so a symbolic link does not count.
fn is_dir(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

fn move_into(lost: &Path, visible: &Path) -> io::Result<bool> {
    if !is_dir(lost) || fs::read_dir(lost)?.next().is_none() {
        return Ok(false);
    }
    let owner = fs::metadata(visible)?;
    chown(lost, Some(owner.uid()), Some(owner.gid()))?;
    fs::set_permissions(lost, fs::Permissions::from_mode(0o755))?;
    fs::rename(lost, visible.join(format!("lost+found-{:08x}", Uuid::new_v4().as_fields().0)))?;
    fs::DirBuilder::new().mode(0o700).create(lost).map(|()| true)
}
