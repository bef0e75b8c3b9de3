//! Resolves paths as envd does, for files and for working directories.

/// A relative path starts at the user's home.
pub(super) fn from_home(path: &str) -> String {
    if path.starts_with('/') || path == "~" || path.starts_with("~/") {
        path.to_owned()
    } else {
        format!("~/{path}")
    }
}
