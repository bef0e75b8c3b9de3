//! The error of a file operation.

use std::io;
use std::path::{Path, PathBuf};

/// A file operation on this node failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}", path.display())]
pub struct FileFault {
    /// The operation.
    pub action: &'static str,
    /// The path.
    pub path: PathBuf,
    /// Why it failed.
    #[source]
    pub source: io::Error,
}

impl FileFault {
    /// For `map_err`: a fault of `action` on `path`.
    pub fn of<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Self + 'a {
        move |source| Self { action, path: path.to_owned(), source }
    }
}
