//! Replaces a token file, so that a reader sees either the old secret or the new one. Every function blocks.

use std::fs;
use std::path::{self, Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use sandkeeper_cli_base::credentials::{is_token, read_token};
use sandkeeper_system::{Replacement, os};

/// A token file and its replacement. Dropping it leaves the file unchanged.
pub struct TokenFile {
    /// What the file holds now. Empty if it does not exist.
    pub secret: String,
    path: PathBuf,
    replacement: Replacement,
}

impl TokenFile {
    /// Creates the replacement, so that a wrong path or a missing permission fails before the token changes.
    pub fn prepare(path: &Path) -> Result<Self> {
        Self::beside(path)
            .with_context(|| format!("cannot write {}, so the token was not rotated", path.display()))
    }

    fn beside(path: &Path) -> Result<Self> {
        ensure!(!path.to_string_lossy().ends_with(path::is_separator), "it names a directory");
        let old = path.try_exists()?.then(|| path.metadata()).transpose()?;
        let mut secret = String::new();
        if let Some(old) = &old {
            ensure!(old.is_file(), "it is not a regular file");
            os::check_replaceable(path)?;
            secret = read_token(path).unwrap_or_default();
            let is_replaceable = old.len() == 0 || is_token(secret.trim());
            ensure!(is_replaceable, "it is unreadable, or holds something other than a token");
        }
        // A symbolic link stays, and its target is replaced.
        let path = fs::canonicalize(path).or_else(|_| path::absolute(path))?;
        let replacement = Replacement::begin(&path)?;
        if let Some(old) = old {
            os::copy_user(replacement.file(), &old).context("cannot keep its owner")?;
            os::copy_group(replacement.file(), &old).context("cannot keep its owner")?;
            replacement.file().set_permissions(old.permissions())?;
        }
        Ok(Self { secret, path, replacement })
    }

    /// Stores the secret durably.
    pub fn replace(self, secret: &str) -> Result<()> {
        let Self { path, replacement, .. } = self;
        replacement
            .commit(format!("{secret}\n").as_bytes())
            .with_context(|| format!("cannot write {}; the new secret is on standard output", path.display()))
    }
}
