//! The `sandkeeper` command line: its command tree, and the commands that need Linux. Internal to Sandkeeper: any release
//! may change it.
//!
//! It is a library so that cargo compiles it beside the other crates: a binary waits for their machine code.
//!
//! `cli` defines the command tree, and `dispatch` runs it. The clients' commands are in `sandkeeper-commands`. `server`,
//! `agent` and `gateway` are in `sandkeeper-daemons`, and `setup` is in `sandkeeper-setup`.

mod cli;
mod dispatch;
#[cfg(not(target_os = "linux"))]
mod elsewhere;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(test)]
mod manual;
#[cfg(test)]
mod reference;
mod shell;

use std::process::ExitCode;
use std::thread;

#[cfg(not(target_os = "linux"))]
use self::elsewhere as servers;
#[cfg(target_os = "linux")]
use self::linux as servers;

/// The main thread's stack on Linux and macOS. Windows gives it an eighth of that, which the command tree can exceed.
const STACK_BYTES: usize = 8 << 20;

/// Runs this process's command line. `--version` prints `commit`.
pub fn run(commit: &'static str) -> ExitCode {
    if let Some(code) = servers::run_helper(commit) {
        return code;
    }
    shell::version::COMMIT.get_or_init(|| commit);
    if cfg!(windows)
        && let Ok(main) = thread::Builder::new().stack_size(STACK_BYTES).spawn(dispatch::run)
    {
        return main.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
    dispatch::run()
}
