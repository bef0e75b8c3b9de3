//! Finds the example programs that cargo builds with a crate's tests. Cargo has no variable for their paths.

use std::env;
use std::path::PathBuf;

/// The path of the example with this name.
///
/// # Panics
/// If it has not been built.
pub fn program(name: &str) -> PathBuf {
    let tests = env::current_exe().expect("a test knows its own path");
    // How deep cargo puts a test below the profile's directory is no stable interface.
    let mut candidates = tests.ancestors().map(|directory| directory.join("examples").join(name));
    candidates.find(|path| path.is_file()).unwrap_or_else(|| {
        panic!("the example {name} is missing: `cargo test` builds it, unless --lib is set")
    })
}
