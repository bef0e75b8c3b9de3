//! `sandkeeper shim`: the small program that supervises each process sandbox, and each [`container`] of `oci`.
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! It owns a sandbox's processes, control groups, deadlines and exit record. It learns what to do from the files in the
//! sandbox's directory, and never calls a control node.
//!
//! ```text
//! agent ──starts──► shim ──forks──► second stage ──► workload
//!   ▲                │  its own session, subreaper, keeps the deadline, reaps, writes exit.json
//!   └── alive (FIFO) ┘
//! ```
//! The shim survives the agent, so the sandbox does too, and its exit status is never lost. Its standard input is the
//! only write end of the FIFO `alive` in the sandbox's directory. End of file on that FIFO tells the agent that the
//! shim has exited, without polling and regardless of PID reuse.
//!
//! The second stage sets up the session, control groups, limits and namespaces. With a PID namespace it stays as
//! process 1, so that everything dies with it, and because process 1 ignores unhandled signals. Without one, it execs
//! the workload.
//!
//! A service manager that stops the agent must leave the shims running: under systemd, `KillMode=process`. SIGINT tells
//! a shim that the host is shutting down.
//!
//! Architecture invariants: no async runtime, and no second thread before the last fork; the
//! shim reads no configuration but the files in the sandbox's directory.

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

pub mod cgroup;
pub mod container;
mod container_spec;
pub mod enter;
mod files;
mod forking;
mod forward;
pub mod freezer;
mod marked;
mod mountinfo;
pub mod runner;
pub mod seal;
mod second_stage;
pub mod small_program;
mod supervise;
pub mod supervisor;
mod watch;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

pub use container::{download, nesting, rootless, shown_limits};
pub use files::{
    Bind, ExitRecord, GuardSpec, Instructions, Outcome, SandboxDir, ShimProcess, ShimSpec, TaskRecord,
    VERSION, VolumeMounts, read as read_record, write as write_record,
};
pub use forking::client as fork_client;
pub use forking::socket::{Received, receive, send};
pub use forward::Forwarding;
pub use marked::{Member, find_members, kill_marked, marked_outside};
use sandkeeper_agent_base::files::FileFault;
pub use second_stage::timers_of_sandboxes;
pub use watch::{HOST_SHUT_DOWN, Watch};

/// The first argument of the shim.
pub const SHIM: &str = "shim";
/// The first argument of the helper that starts a task in a sandbox from outside.
pub const ENTER: &str = "shim-enter";
/// The first argument of the stages that run inside a sandbox.
pub const GUEST: &str = "shim-guest";
/// The first argument of the server that forks the others.
pub const SERVER: &str = "shim-server";
/// The first argument of the guard of a container.
pub const GUARD: &str = "shim-guard";
/// The first argument of the forwarder of a sandbox's ports.
pub const FORWARD: &str = "shim-forward";
/// The first argument of the check for namespace support.
pub const PROBE: &str = "shim-probe";
/// The first argument of the helper that has an OCI runtime start a relay in a container.
pub const RELAY: &str = "shim-relay";
/// The first argument of the shim of a build's step.
pub const STEP: &str = "shim-step";
/// The first argument of the runner of a job's cases.
pub const RUNNER: &str = "shim-runner";
/// The stage of [`GUEST`] that runs [`crate::download`].
pub const DOWNLOAD: &str = "download";
/// The first argument of the helper that lists a sandbox's processes.
const MARKED: &str = "shim-marked";
/// The first argument of the helper that creates the namespaces of a nesting container.
const NAMESPACES: &str = "shim-namespaces";
/// The first argument of the helper that removes files of subordinate ids.
const REMOVE: &str = "shim-remove";
/// The first argument of the OCI hook that sets a container's CPU affinity.
const PIN: &str = "shim-pin";
/// The first argument of CRIU's hook, which runs before a restored container continues.
const RESUME: &str = "shim-resume";

/// Set in the environment of every sandbox's processes.
pub const ID_VARIABLE: &str = "SANDKEEPER_SANDBOX_ID";
/// Also set there: the sandbox's generation.
pub const GENERATION_VARIABLE: &str = "SANDKEEPER_SANDBOX_GENERATION";

/// Why a stage could not do its work.
#[derive(Debug, thiserror::Error)]
#[error("{what}: {cause}")]
struct StageError {
    what: String,
    cause: io::Error,
}

impl From<FileFault> for StageError {
    fn from(fault: FileFault) -> Self {
        Self { what: fault.to_string(), cause: fault.source }
    }
}

impl StageError {
    /// For `map_err`. `what` reads like "cannot create a pipe".
    fn context<E: Into<io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Self {
        move |cause| Self { what: what.into(), cause: cause.into() }
    }
}

/// Runs a hidden subcommand, if `args` (with the program's name first) names one: `shim --spec FILE`,
/// `shim-guard --spec FILE`, `shim-forward --spec FILE`, `shim-enter`, `shim-guest STAGE`,
/// `shim-probe [DIR]`, `shim-server DIR`, and the helpers of containers.
/// `None`: they are not for the shim.
///
/// It also runs the runner of a virtual machine, and process 1 of its guest.
///
/// Call it first of all in `main`, before any thread is started.
pub fn run(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let args: Vec<OsString> = args.into_iter().collect();
    if let Some(code) =
        sandkeeper_vm::runner::run(args.clone()).or_else(|| sandkeeper_vm::guest::run(args.clone()))
    {
        return Some(code);
    }
    if matches!(&args[..], [_, first, stage] if first == GUEST && stage == DOWNLOAD) {
        return Some(download::run());
    }
    if let Some(code) = run_inside(&args) {
        return Some(code);
    }
    let mut args = args.into_iter().skip(1);
    let stage = args.next()?;
    // Any other first argument is for the command line. A stage with wrong arguments gets the usage below.
    let stages = [
        SHIM, GUARD, FORWARD, ENTER, GUEST, PROBE, SERVER, RELAY, STEP, RUNNER, MARKED, REMOVE, PIN,
        NAMESPACES, RESUME,
    ];
    let stage = stage.to_str().filter(|stage| stages.contains(stage))?;
    let result = match (stage, args.next(), args.next(), args.next()) {
        (PROBE, None, ..) => second_stage::probe().map(|()| ExitCode::SUCCESS),
        (PROBE, Some(dir), None, None) => container::probe(Path::new(&dir)).map(|()| ExitCode::SUCCESS),
        (MARKED, Some(id), Some(generation), None) => marked::print(&id, &generation)
            .map(|()| ExitCode::SUCCESS)
            .map_err(StageError::context("cannot list processes")),
        (REMOVE, Some(dir), None, None) => {
            rootless::remove_inside(Path::new(&dir)).map(|()| ExitCode::SUCCESS)
        }
        (RELAY, Some(flag), Some(spec), None) if flag == "--spec" => {
            container::relay(Path::new(&spec)).map(|never| match never {})
        }
        (RESUME, Some(flag), Some(spec), None) if flag == "--spec" => {
            container::restore::resume(Path::new(&spec)).map(|()| ExitCode::SUCCESS)
        }
        (STEP, Some(flag), Some(spec), None) if flag == "--spec" => {
            container::step::run(Path::new(&spec)).map(|()| ExitCode::SUCCESS)
        }
        (PIN, Some(cpus), None, None) => shown_limits::cpus::pin_first_process(&cpus.to_string_lossy())
            .map(|()| ExitCode::SUCCESS)
            .map_err(StageError::context("cannot set the CPU affinity")),
        (NAMESPACES, None, ..) => nesting::namespaces::hold()
            .map(|()| ExitCode::SUCCESS)
            .map_err(StageError::context("cannot create a user namespace")),
        (ENTER, None, ..) => enter::run_outside().map(|()| ExitCode::SUCCESS),
        (SERVER, Some(_), None, None) => match forking::server::run() {
            // This is a forked child, which continues as if it had been started with these arguments.
            Ok(Some(child_args)) => return run(child_args).or(Some(ExitCode::FAILURE)),
            served => served.map(|_| ExitCode::SUCCESS),
        },
        (SHIM, Some(flag), Some(spec), None) if flag == "--spec" => {
            supervise::run(Path::new(&spec)).map(|()| ExitCode::SUCCESS)
        }
        (GUARD, Some(flag), Some(spec), None) if flag == "--spec" => {
            container::guard::run(Path::new(&spec)).map(|()| ExitCode::SUCCESS)
        }
        (FORWARD, Some(flag), Some(spec), None) if flag == "--spec" => {
            forward::run(Path::new(&spec)).map(|()| ExitCode::SUCCESS)
        }
        _ => Err(StageError {
            what: format!("usage: {stage} --spec FILE (internal command, started by the agent)"),
            cause: io::ErrorKind::InvalidInput.into(),
        }),
    };
    Some(exit_code(result))
}

/// The part of [`run`] that [`small_program`] has. Whatever this can call is linked into that program.
fn run_inside(args: &[OsString]) -> Option<ExitCode> {
    let result = match args {
        [_, first] if first == RUNNER => runner::run().map(|()| ExitCode::SUCCESS),
        [_, first, stage] if first == GUEST => supervisor::run(stage),
        _ => return None,
    };
    Some(exit_code(result))
}

fn exit_code(result: Result<ExitCode, StageError>) -> ExitCode {
    result.unwrap_or_else(|error| {
        // Standard error is a file that the agent reads. A write error cannot be reported.
        let _ = writeln!(io::stderr(), "{error}");
        ExitCode::FAILURE
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(args: &[&str]) -> Vec<OsString> {
        args.iter().map(OsString::from).collect()
    }

    #[test]
    fn other_commands_are_left_alone_and_wrong_use_is_refused() {
        assert!(run(args(&["sandkeeper"])).is_none());
        assert!(run(args(&["sandkeeper", "agent", "--spec", "x"])).is_none());
        for wrong in [
            &["sandkeeper", "shim"][..],
            &["sandkeeper", "shim", "--spec"],
            &["sandkeeper", "shim", "x", "y"],
        ] {
            assert_eq!(format!("{:?}", run(args(wrong)).unwrap()), format!("{:?}", ExitCode::FAILURE));
        }
    }
}
