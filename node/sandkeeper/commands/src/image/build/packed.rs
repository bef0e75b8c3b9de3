//! Remembers the digests of packed contexts in the user's cache directory. Everything here blocks.
//!
//! A record is `VERSION FINGERPRINT DIGEST`. It is named after the fingerprint's last two digits, so there are at
//! most 256.

use std::fs;
use std::path::PathBuf;

use sandkeeper_system::os;

/// Another release may pack the same files differently.
const VERSION: &str = sandkeeper_proto::PRODUCT_VERSION;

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
    Some(os::cache_dir()?.join("sandkeeper/contexts").join(&fingerprint[fingerprint.len() - 2..]))
}
