//! Walks a tree of control groups. A nesting container shapes its own, so it may be deeper than the longest path.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

/// Calls `visit` for a group and its descendants, innermost first. A path is valid only during its call. Groups may
/// vanish meanwhile.
pub(super) fn walk(top: &Path, mut visit: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let Some((mut dir, mut pending)) = open(top)? else { return Ok(()) };
    // For each open level: the name that was entered, and its remaining siblings.
    let mut above = Vec::new();
    loop {
        if let Some(name) = pending.pop() {
            if let Some((child, children)) = open(&path_of(&dir).join(&name))? {
                above.push((name, std::mem::replace(&mut pending, children)));
                dir = child;
            }
        } else if let Some((name, siblings)) = above.pop() {
            // A group cannot be moved to another parent.
            dir = File::open(path_of(&dir).join(".."))?;
            pending = siblings;
            absent_is_good(visit(&path_of(&dir).join(name)))?;
        } else {
            return absent_is_good(visit(top));
        }
    }
}

/// A group and the names of its children. `None`: it is missing.
pub(super) fn open(path: &Path) -> io::Result<Option<(File, Vec<OsString>)>> {
    let opened = File::open(path).and_then(|dir| {
        let mut children = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            children.extend(entry.file_type()?.is_dir().then(|| entry.file_name()));
        }
        Ok(Some((dir, children)))
    });
    opened.or_else(|error| absent_is_good(Err(error)).map(|()| None))
}

fn path_of(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}

/// Treats a missing group as success. ENODEV: it was removed while it was open.
pub(super) fn absent_is_good(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error)
            if error.kind() != io::ErrorKind::NotFound
                && error.raw_os_error() != Some(Errno::ENODEV as i32) =>
        {
            Err(error)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_beyond_the_longest_path_is_removed_innermost_first() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        let outer = dir.path().join("outer");
        fs::create_dir(&tree).unwrap();
        for _ in 0..40 {
            fs::create_dir_all(outer.join("sibling")).unwrap();
            fs::rename(&tree, outer.join("n".repeat(255))).unwrap();
            fs::rename(&outer, &tree).unwrap();
        }
        walk(&tree, |path| fs::remove_dir(path)).unwrap();
        assert!(!tree.exists());
        walk(&tree, |_| panic!("it is missing")).unwrap();
    }
}
