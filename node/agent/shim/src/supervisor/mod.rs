//! `sandkeeper shim-guest`: the stages that run inside a sandbox and become or reach its supervisor
//! ([`sandkeeper_supervisor`]).
//!
//! A container keeps the copy of this program that it started with. Stage names, the socket's path and the variables of
//! [`environment`] must therefore stay compatible across releases.

mod environment;
mod relay;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::process::{ExitCode, exit};

use fork::{Fork, fork};
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use rustix::mount::{MountPropagationFlags, mount_change};
use sandkeeper_supervisor::{Config, StartError};

pub use self::environment::{decode, encode};
use crate::StageError;
use crate::forking::socket::given_socket;

/// The stage that runs the workload, as process 1 of a container.
pub const INIT: &str = "init";
/// [`INIT`] for a container that may run containers.
pub const NESTING_INIT: &str = "nesting-init";
/// The stage that leaves a supervisor in the background. Its standard input is the listening socket.
pub(crate) const SIDE: &str = "side";
/// The stage that connects its standard streams to the supervisor of a container.
pub const RELAY: &str = "relay";
/// The stage that connects its standard streams to a loopback port. It first reads the port as two bytes, and writes one
/// byte once it is connected.
pub const DIAL: &str = "dial";
/// The supervisor's socket in a container. `/dev` is the container's own tmpfs, also if its root is read-only.
pub const SOCKET: &str = "/dev/.sandkeeper.sock";

/// The line that [`INIT`] writes to standard error once the workload runs.
pub const STARTED: &str = "started";
/// Begins the line instead if the workload's program does not exist. The reason follows.
pub const NOT_FOUND: &str = "not-found";
/// Begins the line instead if the workload cannot start for another reason, which follows.
pub const FAILED: &str = "failed";
/// Above the number of tunnels that a sandbox may have.
const BACKLOG: i32 = 128;

/// Runs a stage.
pub(super) fn run(stage: &OsStr) -> Result<ExitCode, StageError> {
    let mut config = decode(std::env::vars_os())
        .map_err(StageError::context("cannot read the supervisor's configuration"))?;
    match stage.to_str() {
        Some(INIT) => init(config),
        Some(NESTING_INIT) => {
            crate::container::nesting::groups::leave_root("/sys/fs/cgroup".as_ref())
                .map_err(StageError::context("cannot set up the control groups"))?;
            // Container engines expect shared mounts, as systemd leaves them.
            mount_change("/", MountPropagationFlags::SHARED | MountPropagationFlags::REC)
                .map_err(StageError::context("cannot share the mounts"))?;
            // Nested containers have the score 0, so a higher one would have every shell killed before them.
            config.task_oom_score_adj = config.workload_oom_score_adj;
            init(config)
        }
        Some(SIDE) => given_socket()
            .and_then(|socket| spawn_side(config, OwnedFd::from(socket).into(), None))
            .map(|()| ExitCode::SUCCESS)
            .map_err(StageError::context("cannot start the supervisor")),
        Some(DIAL) => {
            relay::dial().map(|()| ExitCode::SUCCESS).map_err(StageError::context("cannot relay a port"))
        }
        Some(RELAY) => relay::run(config),
        _ => Err(StageError { what: "unknown stage".to_owned(), cause: io::ErrorKind::InvalidInput.into() }),
    }
}

fn init(config: Config) -> Result<ExitCode, StageError> {
    let listener = listen().map_err(StageError::context(format!("cannot listen on {SOCKET}")))?;
    // If the agent is gone, the next one finds the container running or exited.
    let report = |line: &str| {
        let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
    };
    Ok(match supervise(config, listener, || report(STARTED)) {
        Ok(code) => code.into(),
        Err(StartError { program_not_found, reason, .. }) => {
            let (word, code): (_, u8) = if program_not_found { (NOT_FOUND, 127) } else { (FAILED, 126) };
            report(&format!("{word} {}", reason.replace('\n', " ")));
            code.into()
        }
    })
}

/// Creates the socket of a container. Only root may connect, because a task can run as any user.
fn listen() -> io::Result<UnixListener> {
    let mask = umask(Mode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(SOCKET);
    umask(mask);
    listener
}

/// Forks a supervisor without a workload, in a session of its own. It does not keep `lock`.
fn spawn_side(mut config: Config, listener: UnixListener, lock: Option<File>) -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    if let Fork::Parent(_) = fork()? {
        return Ok(());
    }
    // containerd waits until nobody has the standard streams of a relay open.
    let detached = setsid().and(dup2_stdin(&null)).and(dup2_stdout(&null)).and(dup2_stderr(&null));
    drop((null, lock));
    // The agent checks the peer of its connections, which is the process that last called listen.
    if detached.is_ok() && rustix::net::listen(&listener, BACKLOG).is_ok() {
        config.workload = None;
        // Waiting connections are reset, which is how the agent learns of a failure.
        let _ = supervise(config, listener, || {});
    }
    exit(1)
}

fn supervise(config: Config, listener: UnixListener, on_started: impl FnOnce()) -> Result<u8, StartError> {
    // `ps` would otherwise show the dynamic loader. The name has no other use.
    let _ = prctl::set_name(c"sandkeeper-init");
    sandkeeper_supervisor::serve(config, listener, on_started)
}
