//! The disk state that the agent tracks between steps.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Weak;
use std::time::Instant;

use uuid::Uuid;

use crate::temp_file::TempFile;

/// State that cannot be read from the disk.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The file of each running download, and the bytes that it will have.
    pub downloads: Vec<(Weak<TempFile>, u64)>,
    pub trimmed: Option<Instant>,
    /// An image was deleted since the last trim.
    pub has_removed: bool,
    /// The errors that the file system of each mounted copy had recorded at its mount, or when the agent found it mounted.
    pub errors_at_mount: BTreeMap<Uuid, u64>,
}

impl Ledger {
    /// The bytes that the running downloads have yet to write.
    pub(super) fn promised(&mut self) -> u64 {
        self.downloads.retain(|(file, _)| file.strong_count() > 0);
        let written = |file: &Weak<TempFile>| Some(fs::metadata(file.upgrade()?.path()).ok()?.blocks() * 512);
        self.downloads.iter().map(|(file, bytes)| bytes.saturating_sub(written(file).unwrap_or(0))).sum()
    }
}
