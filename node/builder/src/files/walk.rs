//! Visits and removes trees, without recursion and without following links.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::error::because;

/// The most memory for the names of one directory and its parents.
const MAX_LISTED_BYTES: usize = 64 << 20;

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
}

/// Visits everything below `top` in the order of names, parents first. `visit` gets the path relative to `top`, and
/// returns whether to enter it if it is a directory.
pub(crate) fn walk(top: &Path, visit: &mut dyn FnMut(&Path, &Node) -> io::Result<bool>) -> io::Result<()> {
    let (mut levels, mut parent) = (vec![list(top, 0)?], PathBuf::new());
    while let Some((names, listed)) = levels.last_mut() {
        let Some(name) = names.pop() else {
            levels.pop();
            parent.pop();
            continue;
        };
        let relative = parent.join(name);
        let entered = Node::at(top.join(&relative)).and_then(|node| {
            (visit(&relative, &node)? && node.metadata.is_dir())
                .then(|| list(&node.path, *listed))
                .transpose()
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

/// The names in a directory in reverse order, and their memory added to `listed`.
fn list(directory: &Path, mut listed: usize) -> io::Result<(Vec<OsString>, usize)> {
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
    Ok((names, listed))
}

/// The approximate space that a tree takes.
pub(crate) fn disk_usage(top: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    walk(top, &mut |_, Node { metadata, .. }| {
        let names = if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
        bytes += (metadata.blocks() * 512 / names).max(4_096);
        Ok(true)
    })?;
    Ok(bytes)
}

/// Removes a directory of any depth. `fs::remove_dir_all` recurses, so a command could make it overflow the stack.
pub(crate) fn remove_tree(top: &Path) -> io::Result<()> {
    const MAX_DEPTH: usize = 12;
    let mut open = vec![(top.to_owned(), fs::read_dir(top)?)];
    while let Some((directory, entries)) = open.last_mut() {
        match entries.next().transpose()? {
            None => match fs::remove_dir(&*directory) {
                Ok(()) => drop(open.pop()),
                // Deep directories were moved here.
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty && directory == top => {
                    *entries = fs::read_dir(top)?;
                }
                Err(error) => return Err(error),
            },
            Some(entry) if !entry.file_type()?.is_dir() => fs::remove_file(entry.path())?,
            Some(entry) if open.len() < MAX_DEPTH => open.push((entry.path(), fs::read_dir(entry.path())?)),
            Some(entry) => fs::rename(entry.path(), top.join(Uuid::new_v4().to_string()))?,
        }
    }
    Ok(())
}
