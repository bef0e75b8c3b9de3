//! Remembers the digests of packed contexts in the user's cache directory. Everything here blocks.
//!
//! A record is `VERSION FINGERPRINT DIGEST`. It is named after the fingerprint's last two digits, so there are at
//! most 256.

use std::path::PathBuf;
use std::{env, fs};

/// Another release may pack the same files differently.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The digest that a context with this fingerprint had.
pub fn recall(fingerprint: &str) -> Option<String> {
    let record = fs::read_to_string(path(fingerprint)?).ok()?;
    Some(record.strip_prefix(&format!("{VERSION} {fingerprint} "))?.to_owned())
}

/// A failure only costs time.
pub fn remember(fingerprint: &str, digest: &str) {
    let Some(path) = path(fingerprint) else { return };
    let _ = path.parent().map(fs::create_dir_all);
    let _ = fs::write(path, format!("{VERSION} {fingerprint} {digest}"));
}

fn path(fingerprint: &str) -> Option<PathBuf> {
    let directory = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = directory("XDG_CACHE_HOME").or_else(|| Some(directory("HOME")?.join(".cache")))?;
    Some(cache.join("sandkeeper/contexts").join(&fingerprint[fingerprint.len() - 2..]))
}
