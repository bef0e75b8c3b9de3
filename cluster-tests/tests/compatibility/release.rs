//! The binaries of earlier releases.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// A release, and the newest cluster version that it supports.
#[derive(Clone, Copy, PartialEq)]
pub struct Release {
    commit: &'static str,
    pub cluster_version: u64,
}

pub const FIRST: Release = Release { commit: "9d66995", cluster_version: 3 };
/// The first release that has volumes.
pub const SECOND: Release = Release { commit: "6800da9c", cluster_version: 10 };
/// Release 0.2.0.
pub const THIRD: Release = Release { commit: "f2a14374", cluster_version: 16 };
/// Release 0.3.0.
pub const FOURTH: Release = Release { commit: "cf1b3b5d", cluster_version: 17 };

/// Names an existing binary of the release under test, which is then not built.
const BINARY: &str = "SANDKEEPER_TEST_RELEASED_BINARY";

impl Release {
    /// The first call builds the binary from git history, under `target/tmp/`.
    pub fn binary(self) -> PathBuf {
        env::var_os(BINARY).map_or_else(|| build(self.commit), PathBuf::from)
    }
}

fn build(commit: &str) -> PathBuf {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("release-{commit}"));
    let binary = cache.join("sandkeeper");
    if binary.exists() {
        return binary;
    }
    let (source, archive) = (cache.join("source"), cache.join("source.tar"));
    fs::create_dir_all(&source).unwrap();
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    run(Command::new("git").current_dir(repository).args(["archive", commit, "--output"]).arg(&archive));
    run(Command::new("tar").current_dir(&source).arg("-xf").arg(&archive));
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(&source).env("CARGO_PROFILE_DEV_DEBUG", "0");
    run(cargo.args(["build", "--locked", "--package", "sandkeeper", "--target-dir", "target"]));
    fs::rename(source.join("target/debug/sandkeeper"), &binary).unwrap();
    fs::remove_dir_all(source).unwrap();
    fs::remove_file(archive).unwrap();
    binary
}

fn run(command: &mut Command) {
    let status = command.status();
    assert!(
        status.as_ref().is_ok_and(std::process::ExitStatus::success),
        "cannot build the release: {command:?}: {status:?}; fetch the full git history or set {BINARY}"
    );
}
