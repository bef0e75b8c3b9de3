//! Visits, measures and removes trees that a command may change, without recursion and without following links.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat, openat2, renameat, unlinkat};
use rustix::io::Errno;
use sandkeeper_dockerfile::files::{Node, walk, walk_with};
use uuid::Uuid;

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Whether a node marks a deleted file in an overlay.
pub(crate) fn is_whiteout(node: &Node) -> bool {
    node.metadata.file_type().is_char_device() && node.metadata.rdev() == 0
}

/// The approximate space that a node takes. The names of one file share it.
pub(crate) fn size_on_disk(node: &Node) -> u64 {
    let names = if node.metadata.is_dir() { 1 } else { node.metadata.nlink().max(1) };
    (node.metadata.blocks() * 512 / names).max(4_096)
}

/// Opens a file for reading, unless another file has taken its name.
pub(super) fn open_unchanged(node: &Node) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let found = File::from(rustix::fs::open(&node.path, flags, Mode::empty())?);
    let metadata = found.metadata()?;
    if !metadata.is_file() || metadata.ino() != node.metadata.ino() {
        return Err(io::Error::other("the file was replaced while it was read; try again"));
    }
    File::open(path_of(&found))
}

/// Like [`walk`], for a tree that may change meanwhile. No link in it can lead a node's path to another directory. Such a
/// path is valid only during its visit.
pub(crate) fn walk_live(
    top: &Path,
    visit: &mut dyn FnMut(&Path, &Node) -> io::Result<bool>,
) -> io::Result<()> {
    let top = open_top(top)?;
    let open = |relative: &Path| {
        let directory = open_below(&top, relative)?;
        Ok((path_of(&directory), Some(directory.into())))
    };
    walk_with(open, visit)
}

pub(super) fn open_top(top: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(top, DIRECTORY, Mode::empty())?)
}

/// Opens a directory of a tree without following links.
pub(super) fn open_below(top: &OwnedFd, relative: &Path) -> Result<OwnedFd, Errno> {
    let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    openat2(top, Path::new(".").join(relative), DIRECTORY, Mode::empty(), rules)
}

/// A path that leads to an open file.
pub(super) fn path_of(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The approximate space that a tree takes.
pub(crate) fn disk_usage(top: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    walk(top, &mut |_, node| {
        bytes += size_on_disk(node);
        Ok(true)
    })?;
    Ok(bytes)
}

/// Removes a directory of any depth. `fs::remove_dir_all` recurses, so a command could make it overflow the stack.
/// Every call is relative to an open directory, so a command that still changes the tree cannot redirect it.
pub(crate) fn remove_tree(top: &Path) -> io::Result<()> {
    const MAX_DEPTH: usize = 12;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = rustix::fs::open(top, flags, Mode::empty())?;
    let mut current = Dir::read_from(&root)?;
    let mut parents = Vec::<(Dir, CString)>::new();
    loop {
        if let Some(entry) = current.read().transpose()? {
            let directory = current.fd()?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            match unlinkat(directory, name, AtFlags::empty()) {
                Err(Errno::ISDIR) if parents.len() < MAX_DEPTH => {
                    let child = Dir::new(openat(directory, name, flags, Mode::empty())?)?;
                    parents.push((std::mem::replace(&mut current, child), name.to_owned()));
                }
                Err(Errno::ISDIR) => renameat(directory, name, &root, Uuid::new_v4().to_string())?,
                removed => removed?,
            }
        } else if let Some((parent, name)) = parents.pop() {
            current = parent;
            unlinkat(current.fd()?, name, AtFlags::REMOVEDIR)?;
        } else {
            match fs::remove_dir(top) {
                // Deep directories were moved here.
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => current.rewind(),
                removed => return removed,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_deep_tree_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let [top, kept] = ["top", "kept"].map(|name| dir.path().join(name));
        fs::create_dir_all(top.join("deep/".repeat(100))).unwrap();
        fs::create_dir_all(kept.join("child")).unwrap();
        std::os::unix::fs::symlink(&kept, top.join("link")).unwrap();
        remove_tree(&top.join("link")).unwrap_err();
        remove_tree(&top).unwrap();
        assert!(!top.exists() && kept.join("child").exists());
    }

    #[test]
    fn a_live_walk_does_not_follow_a_link_that_replaces_a_file() {
        let root = tempfile::tempdir().unwrap();
        let top = root.path().join("top");
        let outside = root.path().join("outside");
        for directory in [top.join("dir"), outside.clone()] {
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("file"), "").unwrap();
        }
        let swap = |path: &Path, target: &Path| {
            fs::rename(path, root.path().join(target.file_name().unwrap()).with_extension("old")).unwrap();
            std::os::unix::fs::symlink(target, path).unwrap();
        };
        walk_live(&top, &mut |_, node| {
            if node.metadata.is_file() {
                open_unchanged(node).unwrap();
                swap(&node.path, &outside.join("file"));
                open_unchanged(node).unwrap_err();
            }
            Ok(true)
        })
        .unwrap();
        let walked = walk_live(&top, &mut |path, node| {
            assert_eq!(path, Path::new("dir"));
            swap(&node.path, &outside);
            Ok(true)
        });
        walked.unwrap_err();
    }
}
