//! Resolves paths within an untrusted tree.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use sandkeeper_dockerfile::files::{Node, Owner, Pattern, walk};
use sandkeeper_dockerfile::image::clean_names;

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
/// The most bytes that are read of a file such as `/etc/passwd`.
const MAX_TABLE_BYTES: u64 = 4 << 20;

/// An open build context or root file system. A path that would leave it stays at its root.
pub(crate) struct Tree<'a> {
    pub(crate) root: File,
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

/// Where a path leads.
struct Trace {
    resolved: PathBuf,
    /// It points beyond the root.
    is_outside: bool,
}

impl Tree<'_> {
    /// The host's path for a result of [`Self::resolve`], valid while the tree is open.
    pub(crate) fn host_path(&self, resolved: &Path) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}/.", self.root.as_raw_fd())).join(resolved)
    }

    /// Returns the equivalent relative path without links and `..`. It need not exist.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self.trace(path)?.resolved)
    }

    /// Resolves a path one name at a time, so that the kernel follows no link.
    fn trace(&self, path: &Path) -> io::Result<Trace> {
        check_length(path)?;
        let names = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<_>>();
        let mut resolved = PathBuf::new();
        let mut pending = names(path.strip_prefix("/").unwrap_or(path));
        let mut links = 0;
        let mut visited = 0_usize;
        let mut is_outside = false;
        while let Some(name) = pending.pop() {
            visited += 1;
            if visited.is_multiple_of(STEP_NAMES) {
                self.check()?;
            }
            match name.as_bytes() {
                b"." => {}
                b".." if resolved.parent().is_some() => {
                    resolved.pop();
                }
                // An absolute link, or `..` at the root, stays at the root.
                b"/" | b".." => {
                    resolved = PathBuf::new();
                    is_outside = true;
                }
                _ => match self.node(&resolved.join(&name))?.filter(|node| node.metadata.is_symlink()) {
                    Some(_) if links == MAX_LINKS => {
                        return Err(io::Error::other(format!(
                            "{} leads through too many links",
                            path.display()
                        )));
                    }
                    Some(link) => {
                        links += 1;
                        pending.extend(names(&fs::read_link(link.path)?));
                    }
                    None => resolved.push(name),
                },
            }
        }
        Ok(Trace { resolved, is_outside })
    }

    pub(crate) fn check(&self) -> io::Result<()> {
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

    /// Finds a file other than the root. Its last name is not followed.
    pub(crate) fn find_entry(&self, path: &Path) -> io::Result<Option<Node>> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(None) };
        self.node(&self.resolve(parent)?.join(name))
    }

    pub(crate) fn is_dir(&self, path: &Path) -> io::Result<bool> {
        Ok(self.find(path)?.is_some_and(|node| node.metadata.is_dir()))
    }

    /// Like [`Self::find`], for a file that must exist.
    pub(crate) fn require(&self, path: &Path) -> io::Result<Node> {
        if let Some(node) = self.find(path)? {
            return Ok(node);
        }
        let reason = match (self.is_context, self.trace(path)?.is_outside) {
            (true, true) => "leads outside the build context; move the files into the context",
            (true, false) => "was not found in the build context; check the path and .dockerignore",
            (false, _) => "was not found in that stage or image",
        };
        Err(io::Error::other(format!("{} {reason}", path.display())))
    }

    /// Finds the files that a source names. Only a source with wildcards may match nothing.
    pub(crate) fn select(&self, source: &str) -> io::Result<Vec<Match>> {
        check_length(Path::new(source))?;
        let found = |path: &Path, node| Match { name: path.file_name().unwrap_or_default().to_owned(), node };
        let names = clean_names(source);
        let Some(fixed) = names.iter().position(|name| Pattern::has_wildcards(name)) else {
            let path: PathBuf = names.iter().collect();
            let node = self.find(&path)?.map_or_else(|| self.require(Path::new(source)), Ok)?;
            return Ok(vec![found(&path, node)]);
        };
        // From the first wildcard on, a link is followed only as the last name.
        let mut paths = vec![self.resolve(&names[..fixed].iter().collect::<PathBuf>())?];
        for name in &names[fixed..] {
            let pattern = Pattern::name(name)?;
            let mut budget = MatchBudget::default();
            for parent in std::mem::take(&mut paths) {
                self.check()?;
                let Some(directory) = self.node(&parent)?.filter(|node| node.metadata.is_dir()) else {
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
        let mut matches = Vec::new();
        let mut budget = MatchBudget::default();
        for path in paths {
            self.check()?;
            if let Some(node) = self.find(&path)? {
                budget.charge(&node.path)?;
                matches.push(found(&path, node));
            }
        }
        Ok(matches)
    }

    /// The start of a regular file, or nothing if there is none.
    pub(crate) fn read_text(&self, path: &Path) -> io::Result<String> {
        let mut bytes = Vec::new();
        if let Some(node) = self.find(path)?.filter(|node| node.metadata.is_file()) {
            File::open(node.path)?.take(MAX_TABLE_BYTES).read_to_end(&mut bytes)?;
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Resolves `USER` or `USER:GROUP` as `--chown` does. A number without a group is also the group's id. An unknown
    /// user means root, and an unknown group the user's own. Both are reported to `warn`.
    pub(crate) fn owner(&self, text: &str, warn: &dyn Fn(&str)) -> io::Result<Owner> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let id_or = |table: &str, name: &str, default: u32| {
            self.id(table, name, 2).map(|id| {
                id.unwrap_or_else(|| {
                    warn(&format!("{name:?} was not found in the image's {table}; using the ID {default}"));
                    default
                })
            })
        };
        let uid = id_or("/etc/passwd", user, 0)?;
        let gid = self.id("/etc/passwd", user, 3)?.unwrap_or(0);
        Ok(Owner { uid, gid: if user == text { gid } else { id_or("/etc/group", group, gid)? } })
    }

    fn id(&self, table: &str, name: &str, column: usize) -> io::Result<Option<u32>> {
        if matches!(name, "" | "root") {
            return Ok(Some(0));
        }
        if let Ok(id) = name.parse() {
            return Ok(Some(id));
        }
        let text = self.read_text(Path::new(table))?;
        let line = text.lines().find(|line| line.split(':').next() == Some(name));
        Ok(line.and_then(|line| line.split(':').nth(column)?.parse().ok()))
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
        let deep = format!("{}/", "a".repeat(249)).repeat(15);
        fs::create_dir_all(dir.path().join(&deep)).unwrap();
        for name in 0..4_500 {
            File::create(dir.path().join(&deep).join(name.to_string())).unwrap();
        }
        let tree = Tree { root: File::open(dir.path()).unwrap(), is_context: true, host: None };
        assert_eq!(tree.select(&format!("{deep}?")).unwrap().len(), 10);
        let error = tree.select(&format!("{deep}*")).err().unwrap();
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
            assert!(
                open(true).require(path).err().unwrap().to_string().contains("outside the build context")
            );
        }
        assert!(open(false).resolve(Path::new("loop")).is_err());
        assert!(open(false).select("absolute/*").unwrap().is_empty());
    }
}
