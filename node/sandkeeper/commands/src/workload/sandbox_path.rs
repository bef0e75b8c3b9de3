//! NAME:PATH, as `cp` and `files` name a file in a sandbox.

use std::str::FromStr;

/// A path in a sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxPath {
    /// The sandbox's name.
    pub name: String,
    /// Never empty: "NAME:" means the working directory.
    pub path: String,
}

impl SandboxPath {
    /// Sandbox names contain no `/`, so a `/` before the first `:` marks a plain path.
    pub fn split(text: &str) -> Option<Self> {
        let (name, path) =
            text.split_once(':').filter(|(name, _)| !name.is_empty() && !name.contains('/'))?;
        Some(Self { name: name.to_owned(), path: if path.is_empty() { "." } else { path }.to_owned() })
    }
}

impl FromStr for SandboxPath {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::split(text).ok_or("expected a sandbox name and a path, such as web:/etc/hosts")
    }
}
