//! The operations on files and paths that differ between Unix and Windows. Both modules have the same items, and `unix`
//! documents them.

mod identity;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;
#[cfg(any(windows, test))]
mod windows_names;

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

pub use self::identity::{Change, FileId};
#[cfg(unix)]
pub use self::unix::*;
#[cfg(windows)]
pub use self::windows::*;

/// Like [`Path::join`], but with `/` on every system, because archives and patterns have that separator.
pub fn join_posix(parent: &Path, name: impl AsRef<OsStr>) -> PathBuf {
    let mut path = parent.as_os_str().to_owned();
    if !path.is_empty() {
        path.push("/");
    }
    path.push(name);
    path.into()
}

/// The directory for the user's settings.
pub fn config_dir() -> Option<PathBuf> {
    user_dir("XDG_CONFIG_HOME", "APPDATA", ".config")
}

/// The directory for the user's caches.
pub fn cache_dir() -> Option<PathBuf> {
    user_dir("XDG_CACHE_HOME", "LOCALAPPDATA", ".cache")
}

/// macOS gets the directories of Linux, as it does from other command-line tools.
fn user_dir(variable: &str, windows_variable: &str, in_home: &str) -> Option<PathBuf> {
    let directory = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let default =
        || if cfg!(windows) { directory(windows_variable) } else { Some(directory("HOME")?.join(in_home)) };
    directory(variable).or_else(default)
}
