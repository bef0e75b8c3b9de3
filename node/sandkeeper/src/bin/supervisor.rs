//! The `sandkeeper-supervisor` binary. It does not use this package's library, which would be linked into it.

use std::process::ExitCode;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    sandkeeper_agent_shim::small_program::main(sandkeeper_macros::commit!())
}

/// Cargo cannot leave a program out on some systems. No release for them has this one.
#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    sandkeeper_cli_base::output::report(&anyhow::anyhow!("the supervisor runs only on Linux").into())
}
