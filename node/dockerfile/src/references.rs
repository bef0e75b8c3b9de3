//! What a build refers to outside itself: blobs and Git repositories.

use serde::{Deserialize, Serialize};

/// A commit of a Git repository.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
#[non_exhaustive]
pub struct Repository {
    /// An `http`, `https` or `git` URL, which may contain a login.
    pub url: String,
    /// A branch, a tag, a full reference or a commit's hash. Empty means the default branch.
    pub reference: String,
    /// Whether its submodules are checked out too.
    pub submodules: bool,
}

impl Repository {
    /// Whether the reference is a commit's full hash.
    pub fn names_commit(&self) -> bool {
        matches!(self.reference.len(), 40 | 64)
            && self.reference.bytes().all(|digit| digit.is_ascii_hexdigit())
    }
}

/// A reference to a blob, as in an OCI manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// An OCI or Docker media type.
    pub media_type: String,
    /// For example `sha256:...`.
    pub digest: String,
    /// In bytes.
    pub size: u64,
}
