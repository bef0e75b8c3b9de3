//! The `sandkeeper` binary. A new commit recompiles only this file.

use std::process::ExitCode;

/// See `docs/develop/decisions/030-mimalloc.md`.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    sandkeeper::run(sandkeeper_macros::commit!())
}
