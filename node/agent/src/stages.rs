//! The hidden subcommands of the agent's helper processes.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use sandkeeper_agent_shared_shim::{JOBS, TASKS, main};

/// Runs a hidden subcommand, if `args` (with the program's name first) names one: a shim, a guard, a supervisor, or the
/// runner of a virtual machine. `None`: they name none.
///
/// Call it first of all in `main`, before any thread is started.
pub fn run(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let args: Vec<OsString> = args.into_iter().collect();
    match (args.get(1)?.to_str(), args.get(2).map(PathBuf::from)) {
        (Some(stage @ TASKS), Some(_)) => Some(main(stage, Box::pin(sandkeeper_agent_tasks::shim::serve()))),
        (Some(stage @ JOBS), Some(data_dir)) => {
            Some(main(stage, Box::pin(sandkeeper_agent_jobs::shim::serve(data_dir))))
        }
        _ => sandkeeper_agent_network::stages::run(args),
    }
}
