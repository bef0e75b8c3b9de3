//! Resolves paths within an untrusted tree.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::pattern::Pattern;
use super::walk::{Node, walk};
use crate::host::Host;

/// The most links that one lookup follows, as in Linux.
const MAX_LINKS: usize = 40;
/// The most paths that a pattern may match.
const MAX_MATCHES: usize = 50_000;
/// The most bytes in the paths that a pattern matches.
const MAX_MATCH_BYTES: usize = 16 << 20;
/// The longest source, destination or target, as in Linux.
const MAX_PATH_BYTES: usize = 4_096;
/// The names that a lookup visits between two checks for cancellation.
const STEP_NAMES: usize = 64;
/// The most bytes that are read of `/etc/passwd` and `/etc/group`.
const MAX_TABLE_BYTES: u64 = 4 << 20;

/// An open build context or root file system.
pub(crate) struct Tree<'a> {
    pub(crate) root: File,
    /// A path that leaves a context is an error. In a root file system, it stays at the root.
    pub(crate) is_context: bool,
    /// Stops long lookups when the build is cancelled.
    pub(crate) host: Option<&'a dyn Host>,
}

/// A source of a copy.
pub(crate) struct Match {
    /// Its name before links were followed.
    pub(crate) name: OsString,
    pub(crate) node: Node,
}

impl Tree<'_> {
    /// The host's path for a result of [`Self::resolve`], valid while the tree is open.
    pub(crate) fn host_path(&self, resolved: &Path) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}/.", self.root.as_raw_fd())).join(resolved)
    }

    /// Returns the equivalent relative path without links and `..`. It need not exist.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        check_length(path)?;
        let names = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
        let (mut resolved, mut left, mut links) =
            (PathBuf::new(), names(path.strip_prefix("/").unwrap_or(path)), 0);
        let mut visited = 0_usize;
        while let Some(name) = left.pop() {
            visited += 1;
            if visited.is_multiple_of(STEP_NAMES) {
                self.check()?;
            }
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

    fn check(&self) -> io::Result<()> {
        self.host.map_or(Ok(()), |host| host.check(0))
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

    /// Finds the files that a source names. Only a source with wildcards may match nothing.
    pub(crate) fn select(&self, source: &str) -> io::Result<Vec<Match>> {
        check_length(Path::new(source))?;
        let found = |path: &Path, node| Match { name: path.file_name().unwrap_or_default().to_owned(), node };
        if !Pattern::has_wildcards(source) {
            return Ok(vec![found(Path::new(source), self.require(Path::new(source))?)]);
        }
        let mut paths = vec![PathBuf::new()];
        for name in source.split('/').filter(|name| !name.is_empty()) {
            let (pattern, mut budget) = (Pattern::name(name)?, MatchBudget::default());
            for parent in std::mem::take(&mut paths) {
                self.check()?;
                let Some(directory) = self.find(&parent)?.filter(|node| node.metadata.is_dir()) else {
                    continue;
                };
                if !Pattern::has_wildcards(name) {
                    let path = parent.join(name);
                    budget.charge(&path)?;
                    paths.push(path);
                    continue;
                }
                walk(&directory.path, &mut |child, _| {
                    self.check()?;
                    if pattern.matches(child.as_os_str()) {
                        let path = parent.join(child);
                        budget.charge(&path)?;
                        paths.push(path);
                    }
                    Ok(false)
                })?;
            }
        }
        let (mut matches, mut budget) = (Vec::new(), MatchBudget::default());
        for path in paths {
            self.check()?;
            if let Some(node) = self.find(&path)? {
                budget.charge(&node.path)?;
                matches.push(found(&path, node));
            }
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

/// Bounds the memory of a list of matches.
#[derive(Default)]
struct MatchBudget {
    paths: usize,
    bytes: usize,
}

impl MatchBudget {
    fn charge(&mut self, path: &Path) -> io::Result<()> {
        self.paths += 1;
        self.bytes += path.as_os_str().len();
        if self.paths > MAX_MATCHES || self.bytes > MAX_MATCH_BYTES {
            return Err(io::Error::other(format!(
                "more than {MAX_MATCHES} files or {} MiB of paths match; copy their directory",
                MAX_MATCH_BYTES >> 20
            )));
        }
        Ok(())
    }
}

fn check_length(path: &Path) -> io::Result<()> {
    if path.as_os_str().len() > MAX_PATH_BYTES {
        return Err(io::Error::other(format!("a path is longer than {MAX_PATH_BYTES} bytes; shorten it")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_paths_of_matches_are_bounded() {
        let dir = tempfile::tempdir().unwrap();
        for name in 0..70 {
            fs::create_dir(dir.path().join(name.to_string())).unwrap();
        }
        let tree = Tree { root: File::open(dir.path()).unwrap(), is_context: true, host: None };
        assert_eq!(tree.select("*/../*").unwrap().len(), 4_900);
        let error = tree.select(&format!("{}*/../*", "./".repeat(2_000))).err().unwrap();
        assert!(error.to_string().contains("16 MiB of paths"), "{error}");
    }

    #[test]
    fn no_path_leaves_the_tree() {
        let dir = tempfile::tempdir().unwrap();
        for (name, target) in [("absolute", "/etc"), ("up", "../../etc"), ("loop", "loop")] {
            symlink(target, dir.path().join(name)).unwrap();
        }
        let open = |is_context| Tree { root: File::open(dir.path()).unwrap(), is_context, host: None };
        for path in ["absolute/x", "up/x", "../etc/x", "missing/../up/x"].map(Path::new) {
            assert_eq!(open(false).resolve(path).unwrap(), Path::new("etc/x"));
            assert!(open(true).resolve(path).unwrap_err().to_string().contains("outside the build context"));
        }
        assert!(open(false).resolve(Path::new("loop")).is_err());
        assert!(open(false).select("absolute/*").unwrap().is_empty());
    }
}
