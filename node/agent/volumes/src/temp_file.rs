//! Files that are deleted when their owner is dropped.

use std::path::{Path, PathBuf};

/// Deletes its file when dropped, unless the file was renamed. The default value has no file.
#[derive(Debug, Default)]
pub(crate) struct TempFile(PathBuf);

impl TempFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if path.as_os_str().is_empty() {
            return;
        }
        // If this fails, the file is deleted when the image directory is next opened or closed.
        let remove = move || drop(std::fs::remove_file(path));
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if !sandkeeper_async::runs_inline() => drop(runtime.spawn_blocking(remove)),
            _ => remove(),
        }
    }
}
