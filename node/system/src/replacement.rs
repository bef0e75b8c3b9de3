//! Replaces a file atomically and durably.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::os::Directory;

/// The next version of a file. A reader, also after a power cut, sees the old content or the new one.
///
/// Only its owner can read it, unless that is changed through [`Self::file`]. Dropping it leaves the old file as it was.
#[derive(Debug)]
pub struct Replacement {
    path: PathBuf,
    directory: Directory,
    temporary: NamedTempFile,
}

impl Replacement {
    /// Creates a temporary file beside `path`, so a directory that cannot be written fails before there is content to lose.
    pub fn begin(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let parent =
            path.parent().ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "it has no directory"))?;
        let directory = Directory::open(parent)?;
        let temporary = NamedTempFile::new_in(parent)?;
        Ok(Self { path, directory, temporary })
    }

    /// The new file, for setting its owner and mode before it gets its name.
    pub fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Writes `content`, and gives the new file its name.
    pub fn commit(mut self, content: &[u8]) -> io::Result<()> {
        self.temporary.write_all(content)?;
        self.file().sync_all()?;
        self.temporary.persist(&self.path)?;
        // The rename is durable only once the directory is.
        self.directory.sync()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_commit_changes_the_file_and_nothing_else_remains() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings");
        fs::write(&path, "old").unwrap();
        drop(Replacement::begin(&path).unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        Replacement::begin(&path).unwrap().commit(b"new").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
