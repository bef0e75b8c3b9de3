//! Notices paths that differ only in case. Most disks of macOS and Windows would store them as one file.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

/// The most paths that are remembered. They take about 300 MB. Later ones are only compared with these.
const MAX_PATHS: usize = 10_000_000;

#[derive(Default)]
pub(crate) struct Spellings {
    hasher: RandomState,
    /// The hash of each path, by the hash of its [`fold`].
    first: HashMap<u64, u64>,
}

impl Spellings {
    /// Adds a path. Returns false if an earlier one differs from it only in case.
    pub fn insert(&mut self, path: &Path) -> bool {
        // A file system that ignores case takes only text, and a lossy conversion would make other names equal.
        let Some(text) = path.to_str() else { return true };
        let exact = self.hasher.hash_one(text);
        let folded = self.hasher.hash_one(fold(text));
        if self.first.len() < MAX_PATHS {
            self.first.entry(folded).or_insert(exact);
        }
        self.first.get(&folded).is_none_or(|first| *first == exact)
    }
}

/// The text that all spellings of a name share.
fn fold(name: &str) -> String {
    // The disks of macOS also take `é` for `e` with a combining accent.
    #[cfg(target_os = "macos")]
    let name: String = unicode_normalization::UnicodeNormalization::nfd(name).collect();
    name.to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_case_collides() {
        let mut spellings = Spellings::default();
        let inserted = ["a/ü", "a/ü", "b/Ü", "a/Ü", "A/ü"].map(|path| spellings.insert(Path::new(path)));
        assert_eq!(inserted, [true, true, true, false, false]);
    }
}
