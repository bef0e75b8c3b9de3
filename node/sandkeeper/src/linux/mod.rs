//! The commands that need Linux: the servers, and the tools that examine a server's machine or data. `elsewhere` has the
//! same public items.

mod backup;
mod bench;
mod cluster;
mod dev;
mod dispatch;
mod doctor;
mod inspect;
mod recover;
mod tls;

use std::process::ExitCode;

use sandkeeper_agent_shim::small_program;
use sandkeeper_cli_base::output;
use sandkeeper_setup::self_test;

pub use self::cluster::{ClusterCommand, run as run_cluster};
pub use self::dispatch::{Command, run};

/// The newest cluster version that this program's servers read.
pub const CLUSTER_VERSION: Option<u32> = Some(sandkeeper_control::config::CLUSTER_VERSION);

/// Runs this process as a helper of an agent or of `setup`, if its arguments say so.
pub fn run_helper(commit: &'static str) -> Option<ExitCode> {
    // A shim has no log. Its agent has reported a wrong name.
    #[cfg(feature = "planted-bugs")]
    drop(sandkeeper_daemons::failpoints::from_environment());
    // Every process sandbox has a shim, so the shim starts before anything that costs memory or threads.
    if let Some(code) = sandkeeper_agent::shim::run(std::env::args_os()) {
        return Some(code);
    }
    small_program::COMMIT.get_or_init(|| commit);
    let is_self_test = std::env::args_os().nth(1).is_some_and(|first| first == self_test::ARGUMENT);
    is_self_test.then(|| self_test::run().map_or_else(|error| output::report(&error), |()| ExitCode::SUCCESS))
}

/// Writes the traces and log lines that are still buffered.
pub fn flush() {
    sandkeeper_telemetry::trace::shutdown();
    sandkeeper_daemons::logging::flush();
}
