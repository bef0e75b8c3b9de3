//! The `sandkeeper` binary. A new commit recompiles only this file.

use std::process::ExitCode;

/// See `docs/develop/decisions/030-mimalloc.md`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // A build outside a Git checkout can name its commit.
    let given = option_env!("SANDKEEPER_COMMIT").filter(|commit| !commit.is_empty());
    sandkeeper::run(given.unwrap_or(sandkeeper_macros::commit!()))
}
