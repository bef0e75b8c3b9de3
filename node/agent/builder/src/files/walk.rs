//! Visits and removes trees, without recursion and without following links.

use std::ffi::{CString, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat, openat2, renameat, unlinkat};
use rustix::io::Errno;
use uuid::Uuid;

use crate::error::because;

/// The most memory for the names of one directory and its parents.
const MAX_LISTED_BYTES: usize = 64 << 20;
const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A file of any type.
pub(crate) struct Node {
    /// Its path on the host.
    pub(crate) path: PathBuf,
    pub(crate) metadata: Metadata,
}

impl Node {
    pub(crate) fn at(path: PathBuf) -> io::Result<Self> {
        Ok(Self { metadata: fs::symlink_metadata(&path)?, path })
    }

    /// Whether it marks a deleted file in an overlay.
    pub(crate) fn is_whiteout(&self) -> bool {
        self.metadata.file_type().is_char_device() && self.metadata.rdev() == 0
    }

    /// The approximate space that it takes. The names of one file share it.
    pub(crate) fn disk_usage(&self) -> u64 {
        let names = if self.metadata.is_dir() { 1 } else { self.metadata.nlink().max(1) };
        (self.metadata.blocks() * 512 / names).max(4_096)
    }

    /// Opens it for reading, unless another file has taken its name.
    pub(super) fn open_unchanged(&self) -> io::Result<File> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = File::from(rustix::fs::open(&self.path, flags, Mode::empty())?);
        let metadata = found.metadata()?;
        if !metadata.is_file() || metadata.ino() != self.metadata.ino() {
            return Err(io::Error::other("the file was replaced while it was read; try again"));
        }
        File::open(path_of(&found))
    }
}

/// Visits everything below `top` in the order of names, parents first. `visit` gets the path relative to `top`, and
/// returns whether to enter it if it is a directory.
pub(crate) fn walk(top: &Path, visit: &mut dyn FnMut(&Path, &Node) -> io::Result<bool>) -> io::Result<()> {
    walk_with(|relative| Ok((top.join(relative), None)), visit)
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
        Ok((path_of(&directory), Some(directory)))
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

/// `open` returns the path of a directory of the tree, and the descriptor that this path needs.
fn walk_with(
    open: impl Fn(&Path) -> io::Result<(PathBuf, Option<OwnedFd>)>,
    visit: &mut dyn FnMut(&Path, &Node) -> io::Result<bool>,
) -> io::Result<()> {
    let list = |relative: &Path, listed| open(relative).and_then(|(path, _open)| list(&path, listed));
    let mut levels = vec![list(Path::new(""), 0)?];
    let mut parent = PathBuf::new();
    while let Some(Listing { names, bytes: listed }) = levels.last_mut() {
        let Some(name) = names.pop() else {
            levels.pop();
            parent.pop();
            continue;
        };
        let relative = parent.join(&name);
        let entered = open(&parent).and_then(|(directory, _open)| {
            let node = Node::at(directory.join(name))?;
            let may_enter = visit(&relative, &node)?;
            (may_enter && node.metadata.is_dir()).then(|| list(&relative, *listed)).transpose()
        });
        if let Some(level) =
            entered.map_err(|error| because(format_args!("{:.200}", relative.to_string_lossy()), &error))?
        {
            levels.push(level);
            parent = relative;
        }
    }
    Ok(())
}

pub(super) struct Listing {
    /// In reverse order, so that the next one can be popped.
    pub(super) names: Vec<OsString>,
    /// The memory for these names, and for those of the directories above.
    bytes: usize,
}

/// Lists a directory. `listed` is the memory that the listings above it take.
pub(super) fn list(directory: &Path, mut listed: usize) -> io::Result<Listing> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        listed += name.len() + size_of::<OsString>();
        if listed > MAX_LISTED_BYTES {
            return Err(io::Error::other("the directory has too many files; divide it"));
        }
        names.push(name);
    }
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(Listing { names, bytes: listed })
}

/// The approximate space that a tree takes.
pub(crate) fn disk_usage(top: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    walk(top, &mut |_, node| {
        bytes += node.disk_usage();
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
                node.open_unchanged().unwrap();
                swap(&node.path, &outside.join("file"));
                node.open_unchanged().unwrap_err();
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
