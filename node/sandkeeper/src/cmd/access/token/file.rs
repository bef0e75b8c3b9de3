//! Replaces a token file, so that a reader sees either the old secret or the new one. Every function blocks.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{self, Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use sandkeeper_cli_base::credentials::{is_token, read_token};
use tempfile::NamedTempFile;

/// A token file and its replacement. Dropping it leaves the file unchanged.
pub struct TokenFile {
    /// What the file holds now. Empty if it does not exist.
    pub secret: String,
    path: PathBuf,
    directory: File,
    replacement: NamedTempFile,
}

impl TokenFile {
    /// Creates the replacement, so that a wrong path or a missing permission fails before the token changes.
    pub fn prepare(path: &Path) -> Result<Self> {
        Self::beside(path)
            .with_context(|| format!("cannot write {}, so the token was not rotated", path.display()))
    }

    fn beside(path: &Path) -> Result<Self> {
        ensure!(!path.to_string_lossy().ends_with('/'), "it names a directory");
        let old = path.try_exists()?.then(|| path.metadata()).transpose()?;
        let mut secret = String::new();
        if let Some(old) = &old {
            ensure!(old.is_file(), "it is not a regular file");
            secret = read_token(path).unwrap_or_default();
            let is_replaceable = old.len() == 0 || is_token(secret.trim());
            ensure!(is_replaceable, "it is unreadable, or holds something other than a token");
        }
        // A symbolic link stays, and its target is replaced.
        let path = fs::canonicalize(path).or_else(|_| path::absolute(path))?;
        let parent = path.parent().context("it has no directory")?;
        let directory = File::open(parent)?;
        let replacement = NamedTempFile::new_in(parent)?;
        if let Some(old) = old {
            fchown(&replacement, Some(old.uid()), Some(old.gid())).context("cannot keep its owner")?;
            replacement.as_file().set_permissions(old.permissions())?;
        }
        Ok(Self { secret, path, directory, replacement })
    }

    /// Stores the secret durably.
    pub fn replace(self, secret: &str) -> Result<()> {
        let Self { path, directory, mut replacement, .. } = self;
        writeln!(replacement, "{secret}")
            .and_then(|()| replacement.as_file().sync_all())
            .and_then(|()| Ok(replacement.persist(&path)?))
            .and_then(|_| directory.sync_all())
            .with_context(|| format!("cannot write {}; the new secret is on standard output", path.display()))
    }
}
