//! Walks a tree of control groups. A nesting container shapes its own, so it may be deeper than the longest path.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::errno::Errno;
use sandkeeper_supervisor::layers::path_of;

/// Calls `visit` for a group and its descendants, innermost first. A path is valid only during its call. Groups may
/// vanish meanwhile.
pub(crate) fn walk(top: &Path, mut visit: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let Some(OpenGroup { mut dir, children: mut pending }) = OpenGroup::open(top)? else { return Ok(()) };
    // For each open level: the name that was entered, and its remaining siblings.
    let mut above = Vec::new();
    loop {
        if let Some(name) = pending.pop() {
            if let Some(child) = OpenGroup::open(&path_of(&dir).join(&name))? {
                above.push((name, pending));
                pending = child.children;
                dir = child.dir;
            }
        } else if let Some((name, siblings)) = above.pop() {
            // A group cannot be moved to another parent.
            dir = File::open(path_of(&dir).join(".."))?;
            pending = siblings;
            ignore_missing(visit(&path_of(&dir).join(name)))?;
        } else {
            return ignore_missing(visit(top));
        }
    }
}

/// A group's directory, and the names of its children.
pub(crate) struct OpenGroup {
    dir: File,
    pub(crate) children: Vec<OsString>,
}

impl OpenGroup {
    /// `None`: the group is missing.
    pub(crate) fn open(path: &Path) -> io::Result<Option<Self>> {
        let opened = File::open(path).and_then(|dir| {
            let mut children = Vec::new();
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    children.push(entry.file_name());
                }
            }
            Ok(Some(Self { dir, children }))
        });
        opened.or_else(|error| ignore_missing(Err(error)).map(|()| None))
    }
}

/// Treats a missing group as success. ENODEV: it was removed while it was open.
pub(crate) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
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
