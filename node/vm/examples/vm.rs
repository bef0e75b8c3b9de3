//! The guest as a small program of its own, for this crate's tests. The product has it as a hidden subcommand.

use std::process::ExitCode;

fn main() -> ExitCode {
    sandkeeper_vm::guest::run(std::env::args_os()).unwrap_or(ExitCode::FAILURE)
}
