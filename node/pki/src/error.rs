//! The error type of this crate.

use std::io;
use std::path::{Path, PathBuf};

/// Why an identity, a certificate, a key or a file cannot be used. The message is complete, and never contains a key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The input is malformed or unsuitable.
    #[error("{0}")]
    Invalid(String),
    /// A file operation failed.
    #[error("cannot {action} {}: {error}", path.display())]
    File {
        /// What was tried, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
}

impl Error {
    /// An [`Error::Invalid`].
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    /// Names the file that the invalid input came from.
    pub fn in_file(self, path: &Path) -> Self {
        match self {
            Self::Invalid(message) => Self::Invalid(format!("{}: {message}", path.display())),
            file @ Self::File { .. } => file,
        }
    }
}

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Self {
        Self::Invalid(format!("cannot create the certificate: {error}"))
    }
}
