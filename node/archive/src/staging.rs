//! Holds the files of a copy under temporary names until all of them have arrived.
//!
//! Each file or directory that is added to an existing directory is created next to its final name, so it is on the
//! right file system. A commit renames them all, and a drop removes what is left.
//!
//! The extracting process may be root while a less privileged user changes the destination. Directories are therefore
//! opened one component at a time, without following links. All paths here are relative to the destination.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::attributes::{Attributes, Owner};
use crate::entry::{Access, Kind};
use crate::error::ArchiveError;
use crate::install::{Installed, Move};
use crate::os::{
    Handle, effective_user, is_directory_error, remove_tree, resolve_trusted, set_directory_mode,
};

/// The names of all temporary files begin with this.
pub const TEMPORARY_PREFIX: &str = ".sandkeeper-tmp-";

/// The most memory for the directories and staged names of one copy: about a million of them.
const MAX_TRACKED_BYTES: usize = 256 * 1024 * 1024;
/// About what tracking a path costs beside its bytes.
const TRACKING_OVERHEAD: usize = 160;

const ROOT: u32 = 0;
const STICKY: u32 = 0o1000;
const OWNER_ALL: u32 = 0o700;

/// Returns a random name for a temporary file.
pub fn temporary_name() -> String {
    // Forked processes inherit their random state, so the process id tells them apart.
    format!("{TEMPORARY_PREFIX}{:016x}", RandomState::new().hash_one(std::process::id()))
}

/// An open directory.
#[derive(Clone)]
pub(crate) struct Directory {
    pub handle: Rc<Handle>,
    /// Its current path, without links.
    path: PathBuf,
    /// Whether this copy created it.
    is_new: bool,
}

/// Where an entry of the copy is until the commit.
pub(crate) struct Location {
    pub directory: Directory,
    pub name: OsString,
}

pub(crate) struct Staging {
    /// The absolute path of the destination.
    base: PathBuf,
    root: Directory,
    owner: Owner,
    follow_links: bool,
    prefix: String,
    /// Final paths in existing directories, and their temporary names.
    staged: BTreeMap<PathBuf, String>,
    new_directories: BTreeMap<PathBuf, Attributes>,
    /// The attributes that existing directories get after the commit.
    merged_directories: BTreeMap<PathBuf, Attributes>,
    /// Read-only directories that were made writable, and their modes.
    unlocked: BTreeMap<PathBuf, u32>,
    tracked_bytes: usize,
    /// The directory that was entered last, by its name in the stream. The next entry is usually in it.
    last: Option<(PathBuf, Directory)>,
}

impl Staging {
    pub fn new(destination: &Path, owner: Owner, follow_links: bool) -> io::Result<Self> {
        let base = if follow_links { resolve_trusted(destination)? } else { fs::canonicalize(destination)? };
        let handle = Rc::new(Handle::open(&base)?);
        Ok(Self {
            base,
            root: Directory { handle, path: PathBuf::new(), is_new: false },
            owner,
            follow_links,
            prefix: temporary_name(),
            staged: BTreeMap::new(),
            new_directories: BTreeMap::new(),
            merged_directories: BTreeMap::new(),
            unlocked: BTreeMap::new(),
            tracked_bytes: 0,
            last: None,
        })
    }

    pub fn absolute(&self, directory: &Directory) -> PathBuf {
        self.base.join(&directory.path)
    }

    /// Tries whether the directory of `path` takes names that differ only in case for one name.
    pub fn ignores_case(&mut self, path: &Path) -> io::Result<bool> {
        let (parent, _) = split(path);
        let directory = self.enter(parent)?.handle;
        let probe = OsString::from(format!("{}-case", self.prefix));
        directory.open_file(&probe, Access::Create)?;
        let found = directory.kind(&probe.to_ascii_uppercase());
        directory.remove(&probe)?;
        Ok(found?.is_some())
    }

    /// Adds a directory, or merges with an existing one.
    pub fn add_directory(&mut self, path: &Path, attributes: Attributes) -> io::Result<()> {
        let directory = self.enter(path)?;
        if directory.is_new {
            self.new_directories.insert(directory.path, attributes);
            return Ok(());
        }
        self.track(&directory.path)?;
        let Some((found, user)) = directory.handle.ownership()?.zip(effective_user()) else { return Ok(()) };
        if user != ROOT && found.uid == user && found.mode & OWNER_ALL != OWNER_ALL {
            set_directory_mode(&self.absolute(&directory), found.mode | OWNER_ALL)?;
            self.unlocked.insert(directory.path.clone(), found.mode);
        }
        // A copy that merely passes through /home or /tmp must not lock their users out.
        let new_uid = attributes.owner.map_or(user, |owner| owner.uid);
        let is_own = found.uid == new_uid && found.mode & STICKY == 0;
        if directory.path == path && (is_own || self.owner == Owner::Recorded) {
            let owner = attributes.owner.filter(|_| self.owner == Owner::Recorded);
            self.merged_directories.insert(directory.path, Attributes { owner, ..attributes });
        }
        Ok(())
    }

    /// Returns the directory and the unused name under which to create a file or link.
    pub fn add_file(&mut self, path: &Path) -> io::Result<Location> {
        let (parent, name) = split(path);
        let directory = self.enter(parent)?;
        let name = match self.new_name(&directory, name) {
            Some(name) => name,
            None if directory.handle.kind(name)? == Some(Kind::Directory) => return Err(is_directory_error()),
            None => self.stage(&directory, name)?,
        };
        // If a stream lists a path twice, the later entry wins.
        match directory.handle.remove(&name) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(Location { directory, name }),
        }
    }

    /// Returns where an earlier entry of this copy is now.
    pub fn find(&mut self, path: &Path) -> io::Result<Location> {
        let (parent, name) = split(path);
        let directory = self.enter(parent)?;
        let name = self.new_name(&directory, name);
        let name = name.ok_or_else(|| io::Error::other("it links to a file outside the archive"))?;
        Ok(Location { directory, name })
    }

    /// Gives everything its final name, or nothing.
    pub fn commit(mut self) -> Result<(), ArchiveError> {
        // Children come first, because the mode of a directory may deny access to them.
        for (path, attributes) in self.new_directories.iter().rev() {
            self.apply(path, attributes)
                .map_err(ArchiveError::cannot("create a directory in", &self.base))?;
        }
        let mut done = Vec::new();
        for (path, staged) in &self.staged {
            let is_last = done.len() + 1 == self.staged.len();
            match self.move_of(path, staged).and_then(|planned| planned.install(is_last)) {
                Ok(how) => done.push(how),
                Err(error) => {
                    for ((path, staged), how) in self.staged.iter().zip(done) {
                        // The first error is the one to report.
                        let _ = self.move_of(path, staged).and_then(|planned| planned.undo(how));
                    }
                    return Err(ArchiveError::cannot("write", &self.base.join(path))(error));
                }
            }
        }
        for ((path, staged), how) in self.staged.iter().zip(&done) {
            if !matches!(how, Installed::Renamed)
                && let Ok(planned) = self.move_of(path, staged)
            {
                planned.remove_backup();
            }
        }
        // A file that has overwritten a mount point was copied, so it still has its staged name.
        let mut outcomes = done.into_iter();
        self.staged.retain(|_, _| matches!(outcomes.next(), Some(Installed::Overwritten)));
        self.new_directories.clear();
        self.remove_staged();
        for (path, attributes) in self.merged_directories.iter().rev() {
            // The files are in place. A directory that cannot be changed, such as a read-only mount, stays as it was.
            if self.apply(path, attributes).is_ok() {
                self.unlocked.remove(path);
            }
        }
        Ok(())
    }

    /// Opens a directory by its name in the stream, and creates what is missing.
    fn enter(&mut self, path: &Path) -> io::Result<Directory> {
        let near = self.last.take().and_then(|(last, found)| Some((found, path.strip_prefix(last).ok()?)));
        let (mut directory, rest) = near.unwrap_or_else(|| (self.root.clone(), path));
        for name in rest {
            directory = self.step(&directory, name)?;
        }
        self.last = Some((path.to_owned(), directory.clone()));
        Ok(directory)
    }

    fn step(&mut self, parent: &Directory, name: &OsStr) -> io::Result<Directory> {
        let name = match self.new_name(parent, name) {
            Some(name) => name,
            None => match parent.handle.kind(name)? {
                Some(Kind::Link) => return self.follow(parent, name),
                Some(_) => return child(parent, name, false),
                None => self.stage(parent, name)?,
            },
        };
        let path = parent.path.join(&name);
        if !self.new_directories.contains_key(&path) {
            self.track(&path)?;
            parent.handle.create_directory(&name)?;
            self.new_directories.insert(path, Attributes::for_implied_directory(self.owner));
        }
        child(parent, &name, true)
    }

    /// Follows a link that existed before the copy, such as /lib on Debian.
    fn follow(&self, parent: &Directory, name: &OsStr) -> io::Result<Directory> {
        let link = self.absolute(parent).join(name);
        let refused = |why: &str| io::Error::other(format!("{} is a symbolic link{why}", link.display()));
        if !self.follow_links {
            return Err(refused("; remove it, or copy to its target"));
        }
        let target = resolve_trusted(&link).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => refused(" without a target"),
            _ => error,
        })?;
        let path = target.strip_prefix(&self.base).map_err(|_| refused(" that leaves the destination"))?;
        Ok(Directory { handle: Rc::new(self.open(path)?), path: path.to_owned(), is_new: false })
    }

    /// The current name of an entry that belongs to this copy.
    fn new_name(&self, directory: &Directory, name: &OsStr) -> Option<OsString> {
        if directory.is_new {
            return Some(name.to_owned());
        }
        self.staged.get(&directory.path.join(name)).map(OsString::from)
    }

    fn stage(&mut self, directory: &Directory, name: &OsStr) -> io::Result<OsString> {
        let path = directory.path.join(name);
        self.track(&path)?;
        let temporary = format!("{}-{}", self.prefix, self.staged.len());
        self.staged.insert(path, temporary.clone());
        Ok(temporary.into())
    }

    fn track(&mut self, path: &Path) -> io::Result<()> {
        self.tracked_bytes += path.as_os_str().len() + TRACKING_OVERHEAD;
        if self.tracked_bytes > MAX_TRACKED_BYTES {
            return Err(io::Error::other("the copy has too many entries; copy it in parts"));
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Handle> {
        self.root.handle.descend(path)
    }

    fn apply(&self, path: &Path, attributes: &Attributes) -> io::Result<()> {
        self.open(path)?.apply(attributes)
    }

    fn move_of<'a>(&self, path: &'a Path, staged: &'a str) -> io::Result<Move<'a>> {
        let (parent, name) = split(path);
        Ok(Move { directory: self.open(parent)?, staged, name })
    }

    /// Errors are ignored, because nothing more can be done about them.
    fn remove_staged(&mut self) {
        if effective_user() != Some(ROOT) {
            for path in self.new_directories.keys() {
                let _ = set_directory_mode(&self.base.join(path), OWNER_ALL);
            }
        }
        for (path, staged) in std::mem::take(&mut self.staged) {
            let _ = remove_tree(&self.base.join(path.with_file_name(staged)));
        }
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.remove_staged();
        for (path, mode) in self.unlocked.iter().rev() {
            let _ = set_directory_mode(&self.base.join(path), *mode);
        }
    }
}

fn child(parent: &Directory, name: &OsStr, is_new: bool) -> io::Result<Directory> {
    let handle = Rc::new(parent.handle.child(name)?);
    Ok(Directory { handle, path: parent.path.join(name), is_new })
}

fn split(path: &Path) -> (&Path, &OsStr) {
    (path.parent().unwrap_or(Path::new("")), path.file_name().unwrap_or_default())
}
