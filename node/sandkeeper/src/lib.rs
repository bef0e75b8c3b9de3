//! The `sandkeeper` command line: control node, agent, gateway, local cluster and client. Internal to Sandkeeper: any
//! release may change it.
//!
//! It owns arguments, settings files, logging and output, and leaves all other work to the other crates. It is a library
//! so that cargo compiles it beside them: a binary waits for their machine code.
//!
//! `cli` defines the command tree, `dispatch` runs it, and each subcommand is a file in `cmd`.

mod cli;
mod cmd;
mod context;
mod contexts;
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

use sandkeeper_agent_shim::small_program;

/// Runs this process's command line. `--version` prints `commit`.
pub fn run(commit: &'static str) -> ExitCode {
    // A shim has no log. Its agent has reported a wrong name.
    #[cfg(feature = "planted-bugs")]
    drop(failpoints::from_environment());
    // Every process sandbox has a shim, so the shim starts before anything that costs memory or threads.
    if let Some(code) = sandkeeper_agent::shim::run(std::env::args_os()) {
        return code;
    }
    small_program::COMMIT.get_or_init(|| commit);
    dispatch::run()
}
