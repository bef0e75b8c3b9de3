//! Resolves paths within an untrusted tree.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::pattern::Pattern;
use super::walk::{Node, walk};

/// The most links that one lookup follows, as in Linux.
const MAX_LINKS: usize = 40;
/// The most paths that a pattern may match.
const MAX_MATCHES: usize = 50_000;
/// The most bytes that are read of `/etc/passwd` and `/etc/group`.
const MAX_TABLE_BYTES: u64 = 4 << 20;

/// An open build context or root file system.
pub(crate) struct Tree {
    pub(crate) root: File,
    /// A path that leaves a context is an error. In a root file system, it stays at the root.
    pub(crate) is_context: bool,
}

/// A source of a copy.
pub(crate) struct Match {
    /// Its name before links were followed.
    pub(crate) name: OsString,
    pub(crate) node: Node,
}

impl Tree {
    /// The host's path for a result of [`Self::resolve`], valid while the tree is open.
    pub(crate) fn host_path(&self, resolved: &Path) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}/.", self.root.as_raw_fd())).join(resolved)
    }

    /// Returns the equivalent relative path without links and `..`. It need not exist.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let names = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
        let (mut resolved, mut left, mut links) =
            (PathBuf::new(), names(path.strip_prefix("/").unwrap_or(path)), 0);
        while let Some(name) = left.pop() {
            match name.as_bytes() {
                b"." => {}
                b".." if resolved.pop() => {}
                b"/" | b".." if self.is_context => {
                    let how = if links == 0 { "is" } else { "leads through a link to a path" };
                    return Err(io::Error::other(format!(
                        "{} {how} outside the build context; move the files into the context",
                        path.display()
                    )));
                }
                b"/" | b".." => resolved.clear(),
                _ => match self.node(&resolved.join(&name))?.filter(|node| node.metadata.is_symlink()) {
                    Some(_) if links == MAX_LINKS => {
                        return Err(io::Error::other(format!(
                            "{} leads through too many links",
                            path.display()
                        )));
                    }
                    Some(link) => {
                        links += 1;
                        left.extend(names(&fs::read_link(link.path)?));
                    }
                    None => resolved.push(name),
                },
            }
        }
        Ok(resolved)
    }

    fn node(&self, resolved: &Path) -> io::Result<Option<Node>> {
        match Node::at(self.host_path(resolved)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Finds a file, and follows links.
    pub(crate) fn find(&self, path: &Path) -> io::Result<Option<Node>> {
        self.node(&self.resolve(path)?)
    }

    pub(crate) fn is_dir(&self, path: &Path) -> io::Result<bool> {
        Ok(self.find(path)?.is_some_and(|node| node.metadata.is_dir()))
    }

    /// Like [`Self::find`], for a file that must exist.
    pub(crate) fn require(&self, path: &Path) -> io::Result<Node> {
        let place = if self.is_context {
            "the build context; check the path and .dockerignore"
        } else {
            "that stage or image"
        };
        self.find(path)?
            .ok_or_else(|| io::Error::other(format!("{} was not found in {place}", path.display())))
    }

    /// Finds the files that a source names. Only a source with wildcards may match nothing. `check` can stop the search.
    pub(crate) fn select(&self, source: &str, check: &dyn Fn() -> io::Result<()>) -> io::Result<Vec<Match>> {
        let found = |path: &Path, node| Match { name: path.file_name().unwrap_or_default().to_owned(), node };
        if !Pattern::has_wildcards(source) {
            return Ok(vec![found(Path::new(source), self.require(Path::new(source))?)]);
        }
        let mut paths = vec![PathBuf::new()];
        for name in source.split('/').filter(|name| !name.is_empty()) {
            let pattern = Pattern::new(name)?;
            for parent in std::mem::take(&mut paths) {
                check()?;
                let Some(directory) = self.find(&parent)?.filter(|node| node.metadata.is_dir()) else {
                    continue;
                };
                if !Pattern::has_wildcards(name) {
                    paths.push(parent.join(name));
                    continue;
                }
                walk(&directory.path, &mut |child, _| {
                    paths.extend(pattern.matches(child.as_os_str()).then(|| parent.join(child)));
                    if paths.len() > MAX_MATCHES {
                        return Err(io::Error::other(format!(
                            "more than {MAX_MATCHES} files match; copy their directory"
                        )));
                    }
                    Ok(false)
                })?;
            }
        }
        let mut matches = Vec::new();
        for path in paths {
            check()?;
            matches.extend(self.find(&path)?.map(|node| found(&path, node)));
        }
        Ok(matches)
    }

    /// Resolves `USER` or `USER:GROUP` as `--chown` does. A number without a group is also the group's id.
    pub(crate) fn owner(&self, text: &str) -> io::Result<(u32, u32)> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let uid = self.id("/etc/passwd", user, 2)?;
        Ok((
            uid,
            if group.is_empty() {
                self.id("/etc/passwd", user, 3)?
            } else {
                self.id("/etc/group", group, 2)?
            },
        ))
    }

    fn id(&self, table: &str, name: &str, column: usize) -> io::Result<u32> {
        if let Ok(id) = if matches!(name, "" | "root") { Ok(0) } else { name.parse() } {
            return Ok(id);
        }
        let mut bytes = Vec::new();
        if let Some(node) = self.find(Path::new(table))?.filter(|node| node.metadata.is_file()) {
            File::open(node.path)?.take(MAX_TABLE_BYTES).read_to_end(&mut bytes)?;
        }
        let text = String::from_utf8_lossy(&bytes);
        let line = text.lines().find(|line| line.split(':').next() == Some(name));
        line.and_then(|line| line.split(':').nth(column)?.parse().ok()).ok_or_else(|| {
            io::Error::other(format!(
                "{name:?} was not found in the image's {table}; create it first, or use a number"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_path_leaves_the_tree() {
        let dir = tempfile::tempdir().unwrap();
        for (name, target) in [("absolute", "/etc"), ("up", "../../etc"), ("loop", "loop")] {
            symlink(target, dir.path().join(name)).unwrap();
        }
        let open = |is_context| Tree { root: File::open(dir.path()).unwrap(), is_context };
        for path in ["absolute/x", "up/x", "../etc/x", "missing/../up/x"].map(Path::new) {
            assert_eq!(open(false).resolve(path).unwrap(), Path::new("etc/x"));
            assert!(open(true).resolve(path).unwrap_err().to_string().contains("outside the build context"));
        }
        assert!(open(false).resolve(Path::new("loop")).is_err());
        assert!(open(false).select("absolute/*", &|| Ok(())).unwrap().is_empty());
    }
}
