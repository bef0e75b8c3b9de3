//! Copies `/etc/skel` into a home that did not get it when it was new.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use crate::rootfs::home::SKELETON_MARKER as MARKER;

/// The session waits for the copy. Entries that exceed this total are left out.
const MAX_BYTES: u64 = 64 << 20;
/// The minimum size that an entry is charged against the budget.
const MIN_ENTRY_BYTES: u64 = 4096;

/// Copies the entries that the home lacks, those nearest to the top first. Existing ones are never changed.
pub(super) fn copy_once(skeleton: &Path, home: &Path) -> io::Result<()> {
    if fs::symlink_metadata(home.join(MARKER)).is_ok() || !skeleton.is_dir() {
        return Ok(());
    }
    let mut directories = vec![PathBuf::new()];
    let mut budget = MAX_BYTES;
    while let Some(directory) = directories.pop() {
        // What the user cannot read is left out.
        for entry in fs::read_dir(skeleton.join(&directory)).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            let name = directory.join(entry.file_name());
            let Some(left) = budget.checked_sub(found.len().max(MIN_ENTRY_BYTES)) else { continue };
            budget = left;
            let target = home.join(&name);
            match fs::symlink_metadata(&target) {
                Ok(existing) if existing.is_dir() && found.is_dir() => directories.push(name),
                Err(_) if found.is_dir() => {
                    DirBuilder::new().mode(found.mode() | 0o700).create(target)?;
                    directories.push(name);
                }
                Err(_) if found.is_symlink() => symlink(fs::read_link(entry.path())?, target)?,
                Err(_) if found.is_file() => copy_file(&entry.path(), &target)?,
                _ => {}
            }
        }
    }
    File::create_new(home.join(MARKER)).map(drop)
}

fn copy_file(source: &Path, target: &Path) -> io::Result<()> {
    let Ok(mut source) = File::open(source) else { return Ok(()) };
    let mut copy = File::create_new(target)?;
    copy.set_permissions(source.metadata()?.permissions())
        .and_then(|()| io::copy(&mut source, &mut copy).map(drop))
        .inspect_err(|_| _ = fs::remove_file(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_entries_are_copied_once() {
        let dir = tempfile::tempdir().unwrap();
        let [skeleton, home] = ["skel", "home"].map(|name| dir.path().join(name));
        fs::create_dir_all(skeleton.join("sub")).unwrap();
        fs::create_dir(&home).unwrap();
        for name in ["kept", "new", "sub/file"] {
            fs::write(skeleton.join(name), "skel").unwrap();
        }
        symlink("new", skeleton.join("link")).unwrap();
        File::create(skeleton.join("huge")).unwrap().set_len(MAX_BYTES + 1).unwrap();
        fs::write(home.join("kept"), "own").unwrap();

        copy_once(&skeleton, &home).unwrap();
        let read = |name| fs::read_to_string(home.join(name)).unwrap_or_default();
        assert_eq!(["kept", "link", "sub/file", "huge"].map(read), ["own", "skel", "skel", ""]);
        fs::remove_file(home.join("new")).unwrap();
        copy_once(&skeleton, &home).unwrap();
        assert!(!home.join("new").exists());
    }
}
