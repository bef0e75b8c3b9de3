//! Connects to the supervisor of a process sandbox, and starts one on first use.
//!
//! The supervisor runs beside the workload, in its namespaces and control groups. Its socket is in the sandbox's
//! directory, so it does not matter which agent process started either of them. It dies with the sandbox's PID namespace,
//! or without one by the marks in its environment.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_agent_shim::enter::{Host, Order, Task};
use sandkeeper_agent_shim::{GENERATION_VARIABLE, ID_VARIABLE, ShimProcess, ShimSpec, kill_marked};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::Config;

use super::Shims;
use crate::runtime::exec::{ExecError, start_supervisor};
use crate::runtime::oom_score;
use crate::runtime::supervisor::{self, Channel, OomKills, cannot_reach, oom_counters};

/// The socket, in the sandbox's directory. Only the agent's user can enter that.
const SOCKET: &str = "supervisor.sock";
/// The most attempts to kill a supervisor that started too late.
const KILL_PASSES: u32 = 200;

/// Held while a socket is replaced, so that concurrent tasks start only one supervisor.
static BINDING: Mutex<()> = Mutex::new(());

/// See [`crate::runtime::Tasks::connect`].
pub(in crate::runtime) async fn connect(shims: &Arc<Shims>, sandbox_id: &str) -> Result<Channel, ExecError> {
    let handle = shims.guards.handle(sandbox_id).ok_or(ExecError::NotRunning)?;
    let shims = Arc::clone(shims);
    let dir = shims.guards.dir(sandbox_id);
    let shim = handle.process();
    let connecting = blocking(move || -> Result<_, ExecError> {
        let spec = dir.read_spec().map_err(|error| cannot_reach(&error))?.ok_or(ExecError::NotRunning)?;
        let opened = File::open(dir.path()).and_then(|dir| connect_or_bind(&dir));
        let (socket, listener) = opened.map_err(|error| cannot_reach(&error))?;
        if let Some(listener) = listener {
            start(&shims, &spec, shim, listener)?;
        }
        Ok((socket, OomKills::read(oom_counters(&spec.groups))))
    });
    let (socket, oom_kills) = connecting.await?;
    Channel::direct(socket, handle.liveness(), oom_kills)
}

/// Connects to the socket in `dir`. If nothing listens, creates the socket first, and also returns its listener.
fn connect_or_bind(dir: &File) -> io::Result<(UnixStream, Option<UnixListener>)> {
    let path = supervisor::path_of(dir.as_fd()).join(SOCKET);
    let _binding = BINDING.lock();
    match supervisor::connect(path.clone()) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(&path)?,
        connected => return Ok((connected?, None)),
    }
    let listener = UnixListener::bind(&path)?;
    Ok((supervisor::connect(path)?, Some(listener)))
}

/// Starts a supervisor that accepts connections from `listener`. Blocks.
fn start(shims: &Shims, spec: &ShimSpec, shim: ShimProcess, listener: UnixListener) -> Result<(), ExecError> {
    let first_process = || Host::under(&shim).map_err(|error| cannot_reach(&error));
    let host = first_process()?.ok_or(ExecError::NotRunning)?;
    let mut config = Config::default();
    config.envs.clone_from(&spec.envs);
    config.working_dir.clone_from(&spec.working_dir);
    config.oom_counters = oom_counters(&spec.groups);
    config.protected_envs = [ID_VARIABLE, GENERATION_VARIABLE].map(str::to_owned).to_vec();
    config.data_limit = spec.data;
    config.task_oom_score_adj =
        Some(oom_score::of_tasks(oom_score::of_workload(&spec.sandbox, &shims.hierarchy)));
    let order = Order {
        host: spec.namespaces.then_some(host),
        groups: spec.groups.clone(),
        open_files: spec.open_files,
        task: Task::Supervise { envs: sandkeeper_agent_shim::supervisor::encode(config).into() },
    };
    let started = start_supervisor(shims.guards.host_fork_client(), &order, listener);
    if first_process()?.is_some() {
        return started;
    }
    // The sandbox has exited meanwhile, and its shim may have looked for marked processes before this one existed.
    for _ in 0..KILL_PASSES {
        if spec.namespaces || kill_marked(spec).map_err(|error| cannot_reach(&error))? == 0 {
            break;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Err(ExecError::NotRunning)
}
