//! `cargo demo`: runs `sandkeeper dev --demo`, with any further arguments.
//!
//! `cargo run` would leave out the features that only tests enable, and so compile most crates a second time.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::{env, io};

fn main() -> io::Result<()> {
    Err(Command::new(env!("CARGO_BIN_EXE_sandkeeper"))
        .args(["dev", "--demo"])
        .args(env::args_os().skip(1))
        .exec())
}
