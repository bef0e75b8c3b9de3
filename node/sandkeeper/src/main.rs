//! The `sandkeeper` binary: control node, agent, local cluster and command-line client.
//!
//! `cli` defines the command tree, `dispatch` runs it, and each subcommand is a file in `cmd`.

mod cli;
mod cmd;
mod context;
mod credentials;
mod dispatch;
mod document;
mod error;
#[cfg(feature = "planted-bugs")]
mod failpoints;
mod human;
mod input;
mod interrupt;
mod json;
mod labels;
mod logging;
mod machine;
#[cfg(test)]
mod manual;
mod output;
mod parse;
mod preview_origins;
mod public_ports;
mod redact;
#[cfg(test)]
mod reference;
mod suggest;
mod terminal;
mod text_file;
mod token_file;

use std::process::ExitCode;

/// See `docs/develop/decisions/030-mimalloc.md`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Every process sandbox has a shim, so the shim starts before anything that costs memory or threads.
    if let Some(code) = sandkeeper_agent::shim::run(std::env::args_os()) {
        return code;
    }
    dispatch::run()
}
