//! The errors of this crate.

use std::io;
use std::path::PathBuf;

/// A text is not the kind of a CDI file.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid device kind {0:?}: a kind is VENDOR/CLASS without a device's name, such as nvidia.com/gpu; copy it \
     from the key `kind` of a CDI file"
)]
pub struct InvalidKind(pub(crate) String);

/// The agent does not offer a device that a container is to get.
#[derive(Debug, thiserror::Error)]
#[error("device {0} is no longer available on this agent; `sandkeeper agents get` shows the reason")]
pub struct Unavailable(pub(crate) String);

/// Why a file, or one of its devices, cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Defect {
    #[error("cannot read it: {0}")]
    Unreadable(#[from] io::Error),
    #[error("invalid CDI file: {0}")]
    Invalid(String),
    #[error("cannot use the {what} {}: {cause}", path.display())]
    Missing { what: &'static str, path: PathBuf, cause: io::Error },
    #[error("{0} is not supported; remove it from the file")]
    Unsupported(&'static str),
}
