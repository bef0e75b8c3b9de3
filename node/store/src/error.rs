//! The errors of store operations.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use sandkeeper_async::try_blocking;

/// Why a store operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store cannot be reached, or refused the request. A later attempt may succeed.
    #[error("volume store {store} is unavailable: {reason}")]
    Unavailable {
        /// The URL of the store.
        store: String,
        /// What failed.
        reason: String,
    },
    /// The store is reachable, but lacks an object.
    #[error("object {object} is missing from the volume store")]
    Missing {
        /// The name of the object.
        object: String,
    },
    /// An object does not have the expected content.
    #[error("object {object} in the volume store is damaged: {reason}")]
    Damaged {
        /// The name of the object.
        object: String,
        /// The check that failed.
        reason: String,
    },
    /// A local image cannot be read or written.
    #[error("cannot access the image {}: {source}", path.display())]
    Image {
        /// The path of the image.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// An argument or the configuration is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The callback of [`Store::collect`](crate::Store::collect) failed.
    #[error("cannot determine the checkpoints in use: {0}")]
    Roots(String),
    /// The async runtime is shutting down.
    #[error("the process is shutting down")]
    Shutdown,
    /// An agent has no right to an object.
    #[error("{0}")]
    Denied(String),
}

impl Error {
    /// Whether stored data is missing or damaged, so that a retry will not help.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Damaged { .. })
    }

    pub(crate) fn damaged(object: &str, reason: impl Display) -> Self {
        Self::Damaged { object: object.to_owned(), reason: reason.to_string() }
    }

    pub(crate) fn image(path: &Path, source: impl Into<io::Error>) -> Self {
        Self::Image { path: path.to_owned(), source: source.into() }
    }
}

/// The innermost cause of an error, on one line. The outer ones repeat the URL and the retry settings.
pub(crate) fn cause(error: &object_store::Error) -> String {
    let mut innermost: &dyn std::error::Error = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    let text = innermost.to_string();
    // The rest of an XML error response can echo the request's credentials.
    let element = |name: &str| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    match (element("Code"), element("Message")) {
        (Some(code), Some(message)) => format!("{code}: {}", message.lines().next().unwrap_or_default()),
        _ => text.split_whitespace().collect::<Vec<_>>().join(" "),
    }
}

/// Runs disk I/O or CPU-bound work outside the async threads. Fails with [`Error::Shutdown`] if the runtime stops.
pub(crate) async fn blocking_or_shutdown<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    try_blocking(work).await.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(Error::Shutdown),
    })
}
