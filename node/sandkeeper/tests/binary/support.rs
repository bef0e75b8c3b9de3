//! Running the binary under test.

use std::process::{Command, Stdio};

/// A command for the binary, without the `SANDKEEPER_*` variables and the contexts of the test's user.
pub fn command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sandkeeper"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("SANDKEEPER_"))
    {
        command.env_remove(name);
    }
    command.env("SANDKEEPER_CONTEXTS_FILE", "/dev/null");
    command.args(args).stdin(Stdio::null());
    command
}

/// Captured output as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
