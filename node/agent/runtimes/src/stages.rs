//! The hidden subcommands of the agent's helper processes.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use crate::network::dns_relay;
use crate::shared_shim::{EGRESS, JOBS, TASKS, main};
use crate::{job, network, tunnel};

/// Runs a hidden subcommand, if `args` (with the program's name first) names one: a shim, a guard, a supervisor, or the
/// runner of a virtual machine. `None`: they name none.
///
/// Call it first of all in `main`, before any thread is started.
pub fn run(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let args: Vec<OsString> = args.into_iter().collect();
    match (args.get(1)?.to_str(), args.get(2).map(PathBuf::from)) {
        (Some(stage @ TASKS), Some(_)) => Some(main(stage, Box::pin(tunnel::shim::serve()))),
        (Some(stage @ JOBS), Some(data_dir)) => Some(main(stage, Box::pin(job::shim::serve(data_dir)))),
        (Some(stage @ EGRESS), Some(_)) => Some(main(stage, Box::pin(network::proxy::shim::serve()))),
        (Some(stage @ dns_relay::STAGE), Some(hub)) => Some(main(stage, Box::pin(dns_relay::serve(hub)))),
        _ => sandkeeper_agent_shim::run(args),
    }
}
