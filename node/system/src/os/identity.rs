//! What tells files, and the versions of a file, apart.

/// Identifies a file, whichever of its names was used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileId {
    pub(super) device: u64,
    pub(super) inode: u64,
}

/// A change of a file's content or metadata.
#[derive(Clone, Debug)]
pub struct Change {
    /// When it happened.
    pub unix_seconds: i64,
    /// Differs after each change.
    pub stamp: String,
}
