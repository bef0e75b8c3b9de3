//! The guest and the runner as a small program, for this crate's tests. The product has them as hidden subcommands.

use std::env::args_os;
use std::process::ExitCode;

use sandkeeper_vm::{guest, runner};

fn main() -> ExitCode {
    guest::run(args_os()).or_else(|| runner::run(args_os())).unwrap_or(ExitCode::FAILURE)
}
