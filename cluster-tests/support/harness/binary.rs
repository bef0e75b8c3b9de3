//! The binary under test.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use serde_json::{Deserializer, Value};

/// Names an existing binary to test, which is then not built.
pub(crate) const BINARY: &str = "SANDKEEPER_TEST_BINARY";

/// The `sandkeeper` binary: the one that `SANDKEEPER_TEST_BINARY` names, or else one built in the tests' profile.
pub fn binary() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(|| std::env::var_os(BINARY).map_or_else(build_plain, PathBuf::from))
}

/// A command for a program, without the client settings, credentials and contexts in the test's environment.
pub fn command_of(program: &Path) -> Command {
    let mut command = Command::new(program);
    for name in [
        "CA_FILE",
        "CERT_FILE",
        "CONTEXT",
        "JWT_FILE",
        "KEY_FILE",
        "NAMESPACE",
        "TLS",
        "TLS_DIR",
        "TOKEN",
        "TOKEN_FILE",
    ] {
        command.env_remove(format!("SANDKEEPER_{name}"));
    }
    command.env("SANDKEEPER_CONTEXTS_FILE", "/dev/null");
    command
}

fn build_plain() -> PathBuf {
    let arguments: &[&str] = if cfg!(debug_assertions) {
        // This selects the features of `cargo test --workspace`, which has therefore built everything already.
        &["build", "--package", "sandkeeper", "--package", "test-features"]
    } else {
        &["build", "--release", "--package", "sandkeeper"]
    };
    build(arguments, "sandkeeper")
}

/// A command for `cargo` that reuses the caller's build.
pub fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    forget_package(&mut cargo);
    cargo
}

/// Runs `cargo` with these arguments, and returns the path of the program `name`.
pub fn build(arguments: &[&str], name: &str) -> PathBuf {
    let mut cargo = cargo();
    cargo.args(arguments).args(["--message-format", "json-render-diagnostics"]);
    let output = cargo.stderr(Stdio::inherit()).output().expect("cargo runs, as it runs this test");
    assert!(output.status.success(), "{name} does not build");
    // `cargo_metadata` would add a feature to `serde_json`, and the benchmarks could not reuse the release build.
    let messages = Deserializer::from_slice(&output.stdout).into_iter::<Value>().map_while(Result::ok);
    messages
        .filter(|message| message["target"]["name"] == name)
        .find_map(|artifact| artifact["executable"].as_str().map(PathBuf::from))
        .expect("cargo names the program that it built")
}

/// Removes the variables that cargo sets for a test. Some build scripts rerun when they change.
pub(crate) fn forget_package(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|ours| name.to_string_lossy().starts_with(ours)) {
            command.env_remove(name);
        }
    }
}
