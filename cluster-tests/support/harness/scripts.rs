//! Runs the repository's scripts and other programs of the host from tests.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::binary::{binary, forget_package};

/// The root of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is inside the repository")
}

/// A command for a script, by its path in the repository. The script may run cargo.
pub fn script(path: &str) -> Command {
    let mut command = Command::new(repository().join(path));
    forget_package(&mut command);
    command.stdin(Stdio::null());
    command
}

/// Runs a program, and asserts that it succeeds.
#[track_caller]
pub fn run(command: &mut Command) {
    // A program that uses the harness is no test of nextest, and removes its own leftovers after a signal.
    command.env_remove("NEXTEST");
    let status = command.status();
    assert!(status.as_ref().is_ok_and(std::process::ExitStatus::success), "{command:?} failed: {status:?}");
}

/// Runs a script that creates a file or directory, and returns the path that it prints.
#[track_caller]
pub fn printed_path(command: &mut Command) -> PathBuf {
    let ended = command.output().expect("the script exists");
    assert!(ended.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&ended.stderr));
    String::from_utf8(ended.stdout).expect("the path is UTF-8").trim_end().into()
}

/// The directory that keeps Debian roots, images and earlier releases between runs.
pub fn image_cache() -> PathBuf {
    env::var_os("SANDKEEPER_TEST_IMAGE_CACHE")
        .map_or_else(|| repository().join("target/image-cache"), PathBuf::from)
}

/// The interpreter that has the pinned packages.
pub fn python() -> PathBuf {
    env::var_os("SANDKEEPER_TEST_PYTHON").map_or_else(|| "python3".into(), PathBuf::from)
}

/// Packages the binary under test for Debian, in the directory `output`.
pub fn debian_package(output: &Path) -> PathBuf {
    printed_path(
        script("deploy/debian/build").arg("--fast").arg("--binary").arg(binary()).arg("--output").arg(output),
    )
}
