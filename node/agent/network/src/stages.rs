//! The hidden subcommands of the networks' helper processes.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use sandkeeper_agent_shared_shim::{EGRESS, main};

use crate::{dns, proxy};

/// Runs the hidden subcommand that `args` names, of this crate or of a sandbox's shim. `None`: they name none.
pub fn run(args: Vec<OsString>) -> Option<ExitCode> {
    match (args.get(1)?.to_str(), args.get(2).map(PathBuf::from)) {
        (Some(stage @ EGRESS), Some(_)) => Some(main(stage, Box::pin(proxy::shim::serve()))),
        (Some(stage @ dns::relay::STAGE), Some(hub)) => Some(main(stage, Box::pin(dns::relay::serve(hub)))),
        _ => sandkeeper_agent_shim::run(args),
    }
}
