//! The packages of this workspace and their source files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use cargo_metadata::{Metadata, MetadataCommand, Package, Target};

static METADATA: LazyLock<Metadata> = LazyLock::new(|| {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
    MetadataCommand::new().manifest_path(manifest).no_deps().exec().expect("cargo metadata succeeds")
});

pub fn root() -> &'static Path {
    METADATA.workspace_root.as_std_path()
}

pub fn packages() -> impl Iterator<Item = &'static Package> {
    METADATA.packages.iter()
}

pub fn package(name: &str) -> &'static Package {
    packages().find(|package| package.name == name).unwrap_or_else(|| panic!("no package is named {name}"))
}

pub fn directory(package: &Package) -> &Path {
    package.manifest_path.parent().expect("a manifest is in a directory").as_std_path()
}

/// Whether the package is under `cluster-tests/`. All others are product crates.
pub fn is_test_crate(package: &Package) -> bool {
    directory(package).starts_with(root().join("cluster-tests"))
}

/// The library and the programs of a package.
pub fn targets(package: &Package) -> impl Iterator<Item = &Target> {
    package.targets.iter().filter(|target| target.is_lib() || target.is_bin())
}

pub fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("cannot read {}: {error}", file.display()))
}

/// All Rust files below a directory.
pub fn sources(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("source directories are readable") {
        let path = entry.expect("source directories are readable").path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}
