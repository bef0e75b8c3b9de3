//! The `sandkeeper` command line: its command tree, the clients' commands and the local cluster. Internal to Sandkeeper:
//! any release may change it.
//!
//! It is a library so that cargo compiles it beside the other crates: a binary waits for their machine code.
//!
//! `cli` defines the command tree, `dispatch` runs it, and each subcommand is a file in `cmd`. `server`, `agent` and
//! `gateway` are in `sandkeeper-daemons`, and `setup` is in `sandkeeper-setup`.

mod cli;
mod cmd;
mod dispatch;
mod input;
mod labels;
#[cfg(test)]
mod manual;
mod preview_origins;
mod previews;
#[cfg(test)]
mod reference;
mod terminal;

use std::process::ExitCode;

use sandkeeper_agent_shim::small_program;

/// Runs this process's command line. `--version` prints `commit`.
pub fn run(commit: &'static str) -> ExitCode {
    // A shim has no log. Its agent has reported a wrong name.
    #[cfg(feature = "planted-bugs")]
    drop(sandkeeper_daemons::failpoints::from_environment());
    // Every process sandbox has a shim, so the shim starts before anything that costs memory or threads.
    if let Some(code) = sandkeeper_agent::shim::run(std::env::args_os()) {
        return code;
    }
    small_program::COMMIT.get_or_init(|| commit);
    dispatch::run()
}
