//! Lists the files of a directory store.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The directories of all uploads: `clusters/CLUSTER/volumes/OWNER/UPLOAD`.
pub fn uploads(store: &Path) -> BTreeSet<PathBuf> {
    let owners = entries(&store.join("clusters")).flat_map(|cluster| entries(&cluster.join("volumes")));
    owners.flat_map(|owner| entries(&owner)).collect()
}

/// All complete manifests and packs.
pub fn objects(store: &Path) -> BTreeSet<PathBuf> {
    let files = uploads(store).into_iter().flat_map(|upload| entries(&upload));
    files
        .filter(|file| file.ends_with("manifest") || file.extension().is_some_and(|end| end == "pack"))
        .collect()
}

/// A manifest and its packs. A manifest holds the random part of each pack's name as a little-endian integer.
pub fn objects_of(store: &Path, manifest: &str) -> Vec<PathBuf> {
    let manifest = store.join(manifest);
    let Ok(bytes) = fs::read(&manifest) else { return Vec::new() };
    let is_listed = |pack: &PathBuf| {
        let random = pack.file_stem().and_then(|stem| u64::from_str_radix(stem.to_str()?, 16).ok());
        random.is_some_and(|random| bytes.windows(8).any(|window| window == random.to_le_bytes()))
    };
    objects(store).into_iter().filter(is_listed).chain([manifest]).collect()
}

/// The lists that garbage collection keeps.
pub fn garbage_lists(store: &Path) -> BTreeSet<PathBuf> {
    entries(&store.join("clusters")).flat_map(|cluster| entries(&cluster.join("garbage"))).collect()
}

/// A directory that cannot be read counts as empty: it may just have been collected.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}
