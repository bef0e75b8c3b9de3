//! The `sandkeeper-supervisor` binary. It does not use this package's library, which would be linked into it.

use std::process::ExitCode;

fn main() -> ExitCode {
    sandkeeper_agent_shim::small_program::main(sandkeeper_macros::commit!())
}
