//! Files as tar streams, on either side of a copy.
//!
//! The stream may come from somebody who means harm: a sandbox to a user's machine, or the other way round. So nothing is
//! written outside of the directory that was named: no `..`, no absolute path, and no way through a link that the stream
//! has brought, or that was there.
//!
//! Architecture invariant: no threads and no async runtime. The agent does this in a process that has just entered a sandbox.

mod pack;
mod unpack;

use std::io;
use std::path::Path;

pub use pack::pack;
pub use unpack::{Place, unpack};

/// What could not be packed or unpacked.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct ArchiveError {
    what: String,
    source: io::Error,
}

impl ArchiveError {
    fn of<E: Into<io::Error>>(action: &str, path: &Path) -> impl FnOnce(E) -> Self {
        let what = format!("cannot {action} {}", path.display());
        move |source| Self { what, source: source.into() }
    }

    fn new(what: String, why: &str) -> Self {
        Self { what, source: io::Error::other(why.to_owned()) }
    }
}

#[cfg(test)]
mod tests;
