//! The error of packing and unpacking.

use std::io;
use std::path::Path;

/// A file could not be packed or unpacked. The source of this error gives the reason.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct ArchiveError {
    what: String,
    source: io::Error,
}

impl ArchiveError {
    /// For `map_err`. The message is "cannot ACTION PATH".
    pub(crate) fn cannot<E: Into<io::Error>>(action: &str, path: &Path) -> impl FnOnce(E) -> Self {
        move |source| Self { what: format!("cannot {action} {}", path.display()), source: source.into() }
    }

    pub(crate) fn unreadable_stream(source: io::Error) -> Self {
        Self { what: "cannot read the stream".to_owned(), source }
    }
}
