//! Resolves the paths that callers name.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::error::invalid;
use crate::config::Config;
use crate::user::User;

/// The most links in a chain, as in Linux.
const MAX_LINKS: usize = 40;

/// The bases of relative paths.
pub(crate) struct Paths {
    working_dir: PathBuf,
    home: PathBuf,
}

impl Paths {
    pub(crate) fn new(config: &Config, user: Option<&User>) -> Self {
        // The workload's HOME wins for its own user, as it does in that user's shell.
        let variable = config.envs.get("HOME").filter(|_| user == config.user.as_ref());
        let home = variable.or(user.map(|user| &user.home));
        let working_dir = Path::new("/").join(&config.working_dir);
        Self { home: home.map_or_else(|| working_dir.clone(), |home| working_dir.join(home)), working_dir }
    }

    /// Keeps a trailing "/" or "/.".
    pub(crate) fn absolute(&self, path: &str) -> PathBuf {
        match path.strip_prefix('~') {
            Some("") => self.home.clone(),
            Some(rest) if rest.starts_with('/') => self.home.join(rest.trim_start_matches('/')),
            _ => self.working_dir.join(path),
        }
    }
}

/// The form of a path in responses. It keeps the caller's links, unless ".." makes that ambiguous.
pub(super) fn shown(path: &Path, resolved: &Path) -> PathBuf {
    let goes_up = path.components().any(|part| part == Component::ParentDir);
    if goes_up { resolved } else { path }.components().collect()
}

/// Whether the path can only name a directory, because it ends with "/", "." or "..".
pub(super) fn names_directory(path: &Path) -> bool {
    [&b"/"[..], b"/.", b"/.."].iter().any(|end| path.as_os_str().as_bytes().ends_with(end))
}

/// Resolves all links except one in the last component, which need not exist.
pub(super) fn entry(path: &Path) -> io::Result<PathBuf> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if !path.as_os_str().as_bytes().ends_with(b"/.") => {
            Ok(fs::canonicalize(parent)?.join(name))
        }
        _ => Err(invalid("the path must end with a name, not with \".\" or \"..\", and must not be \"/\"")),
    }
}

/// The file that a write would change or create.
pub(super) struct WriteTarget {
    /// It has no links.
    pub(super) path: PathBuf,
    pub(super) existing: Option<Metadata>,
}

/// Resolves all links, including a last one whose target does not exist yet.
pub(super) fn write_target(path: &Path) -> io::Result<WriteTarget> {
    // The kernel may forbid following a link (fs.protected_symlinks).
    match fs::metadata(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        if names_directory(&path) {
            return Err(Errno::ISDIR.into());
        }
        path = entry(&path)?;
        match fs::symlink_metadata(&path) {
            Ok(found) if found.is_symlink() => path = path.with_file_name(fs::read_link(&path)?),
            Ok(found) => return check_regular(&found).map(|()| WriteTarget { path, existing: Some(found) }),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(WriteTarget { path, existing: None });
            }
            Err(error) => return Err(error),
        }
    }
    Err(Errno::LOOP.into())
}

pub(super) fn create_parents(path: &Path) -> io::Result<()> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created
        .map_err(|error| if error.kind() == ErrorKind::AlreadyExists { Errno::NOTDIR.into() } else { error })
}

/// Opens a resolved path. It neither blocks nor follows a link if somebody has replaced the file meanwhile.
pub(super) fn open_regular(path: &Path, flags: OFlags, mode: u32) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::from_raw_mode(mode))?);
    check_regular(&file.metadata()?)?;
    Ok(file)
}

pub(super) fn check_regular(metadata: &Metadata) -> io::Result<()> {
    if metadata.is_dir() {
        Err(Errno::ISDIR.into())
    } else if metadata.is_file() {
        Ok(())
    } else {
        Err(invalid("it is not a regular file"))
    }
}
