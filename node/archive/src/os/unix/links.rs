//! Resolves paths for a process that may have more privileges than the owners of the links on the way.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::io::Errno;
use rustix::process::geteuid;

/// The most links in one path, as in Linux.
const MAX_LINKS: usize = 40;

/// Like [`fs::canonicalize`], but a link must belong to root, to this process's user or to the owner of its target. A
/// user can therefore not redirect somebody else's copy.
pub(crate) fn resolve_trusted(path: &Path) -> io::Result<PathBuf> {
    resolve(&std::path::absolute(path)?, &mut 0)
}

fn resolve(path: &Path, links: &mut usize) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::from("/");
    for part in path.components() {
        if part == Component::ParentDir {
            resolved.pop();
            continue;
        }
        let next = resolved.join(part);
        let found = fs::symlink_metadata(&next)?;
        if !found.is_symlink() {
            resolved = next;
            continue;
        }
        *links += 1;
        if *links > MAX_LINKS {
            return Err(Errno::LOOP.into());
        }
        resolved = resolve(&resolved.join(fs::read_link(&next)?), links)?;
        if ![0, geteuid().as_raw(), fs::symlink_metadata(&resolved)?.uid()].contains(&found.uid()) {
            let link = next.display();
            let target = resolved.display();
            let why = format!(
                "the owner of the symbolic link {link} does not own its target; copy to {target} directly"
            );
            return Err(io::Error::new(ErrorKind::PermissionDenied, why));
        }
    }
    Ok(resolved)
}
