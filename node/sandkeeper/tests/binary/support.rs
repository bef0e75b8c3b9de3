//! Running the binary under test.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The deadline of every wait.
pub const LONG: Duration = Duration::from_mins(1);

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

/// Waits for a condition.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LONG, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
