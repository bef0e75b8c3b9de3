//! Visits a tree, without recursion and without following links.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use sandkeeper_system::os::join_posix;

use crate::error::because;

/// The most memory for the names of one directory and its parents.
const MAX_LISTED_BYTES: usize = 64 << 20;

/// A file of any type.
pub struct Node {
    /// Its path on the host.
    pub path: PathBuf,
    pub metadata: Metadata,
}

impl Node {
    pub fn at(path: PathBuf) -> io::Result<Self> {
        Ok(Self { metadata: fs::symlink_metadata(&path)?, path })
    }
}

/// Visits everything below `top` in the order of names, parents first. `visit` gets the path relative to `top`, with
/// `/` between its names, and returns whether to enter it if it is a directory.
pub fn walk(top: &Path, visit: &mut dyn FnMut(&Path, &Node) -> io::Result<bool>) -> io::Result<()> {
    walk_with(|relative| Ok((top.join(relative), None)), visit)
}

/// `open` returns the path of a directory of the tree, and the descriptor that this path needs.
pub fn walk_with(
    open: impl Fn(&Path) -> io::Result<(PathBuf, Option<File>)>,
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
        let relative = join_posix(&parent, &name);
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

pub struct Listing {
    /// In reverse order, so that the next one can be popped.
    pub names: Vec<OsString>,
    /// The memory for these names, and for those of the directories above.
    bytes: usize,
}

/// Lists a directory. `listed` is the memory that the listings above it take.
pub fn list(directory: &Path, mut listed: usize) -> io::Result<Listing> {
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
