//! The binaries of earlier releases.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// The newest cluster version that release 0.1.0 supports.
pub const CLUSTER_VERSION: u64 = 3;

const COMMIT: &str = "9d66995";

/// Names an existing binary of the release, which is then not built.
const BINARY: &str = "SANDKEEPER_TEST_RELEASED_BINARY";

/// Returns the binary of release 0.1.0.
pub fn binary() -> PathBuf {
    binary_of(COMMIT)
}

/// Returns the binary of a commit. The first call builds it from git history, under `target/tmp/`.
pub fn binary_of(commit: &str) -> PathBuf {
    env::var_os(BINARY).map_or_else(|| build(commit), PathBuf::from)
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
