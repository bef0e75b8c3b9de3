//! The shim as a separate program, which cargo builds for this crate's tests. The product's shim is a hidden subcommand
//! of `sandkeeper`.

use std::process::ExitCode;

fn main() -> ExitCode {
    sandkeeper_agent_network::stages::run(std::env::args_os().collect()).unwrap_or(ExitCode::FAILURE)
}
