//! The sandbox's first process. It waits for its spec, builds its file system and becomes the supervisor.

use std::fs::{self, File};
use std::io::{self, ErrorKind, PipeReader, PipeWriter};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio, exit};

use fork::Fork;
use futures::executor::block_on;
use futures::io::AllowStdIo;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use sandkeeper_supervisor::disk_reserve::DiskReserve;
use sandkeeper_supervisor::{Accounts, Config, PAUSE, User};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt};

use super::{cgroup, identity, root};
use crate::context::Context;
use crate::protocol::{self, Failure, MAX_REQUEST_BYTES, Reply, Spec, Volume};

/// The supervisor's socket. The sandbox does not see it.
pub(super) const SOCKET: &str = "/run/supervisor";
/// The kernel kills the supervisor last, and commands first.
const SUPERVISOR_OOM_SCORE: &str = "-999";
/// A reason may quote a long command. With JSON's escapes, this much fits in a reply.
const MAX_REASON_BYTES: usize = 4096;

/// What process 1 keeps of the sandbox.
pub(super) struct Sandbox {
    pub(super) pid: i32,
    /// Takes a [`Spec`]. The sandbox then sends a [`Reply::Failed`], or closes it once the workload runs.
    pub(super) launch: UnixStream,
    pub(super) output: PipeReader,
}

type Launch = Compat<AllowStdIo<UnixStream>>;

/// Forks the sandbox into a new PID namespace.
pub(super) fn fork() -> io::Result<Sandbox> {
    let listener = UnixListener::bind(SOCKET).cannot("create the supervisor's socket")?;
    let (launch, theirs) = UnixStream::pair()?;
    let (output, writer) = io::pipe()?;
    unshare(CloneFlags::CLONE_NEWPID).cannot("create a PID namespace")?;
    if let Fork::Parent(pid) = fork::fork()? {
        // Otherwise this process could not create threads.
        setns(File::open("/proc/self/ns/pid")?, CloneFlags::CLONE_NEWPID)
            .cannot("leave the PID namespace")?;
        return Ok(Sandbox { pid, launch, output });
    }
    drop((launch, output));
    let mut launch = Some(AllowStdIo::new(theirs).compat());
    let code = run(&mut launch, listener, writer).unwrap_or_else(|mut failure| {
        let code = if failure.program_not_found { 127 } else { 126 };
        failure.reason.truncate(failure.reason.floor_char_boundary(MAX_REASON_BYTES));
        if let Some(launch) = &mut launch {
            let _ = block_on(protocol::write(launch, &Reply::Failed(failure)));
        }
        code
    });
    exit(code.into())
}

/// Returns the workload's exit code.
fn run(launch: &mut Option<Launch>, listener: UnixListener, output: PipeWriter) -> Result<u8, Failure> {
    let socket = launch.as_mut().ok_or_else(|| io::Error::from(ErrorKind::NotConnected))?;
    let spec: Spec = block_on(protocol::read(socket, MAX_REQUEST_BYTES))?;
    let mut config = prepare(&spec, output)?;
    if spec.no_init && spec.command != [PAUSE] {
        // The workload must be process 1 of the namespace, so the child becomes the supervisor.
        if let Fork::Parent(_) = fork::fork()? {
            return Err(exec(&spec, &config));
        }
        *launch = None;
    } else {
        config.workload = Some(spec.command);
    }
    let _ = prctl::set_name(c"sandkeeper-init");
    sandkeeper_supervisor::serve(config, listener, || *launch = None).map_err(|error| Failure {
        reason: error.reason,
        program_not_found: error.program_not_found,
        needed_image: None,
    })
}

/// Confines this process. Returns the configuration of a supervisor without a workload.
fn prepare(spec: &Spec, output: PipeWriter) -> Result<Config, Failure> {
    let memory_bytes = isolate(spec, output)?;
    let reserve = root::enter(spec, memory_bytes)?;
    Ok(configure(spec, reserve, memory_bytes)?)
}

/// Gives this process its own session, control group and mounts. Returns its memory limit.
fn isolate(spec: &Spec, output: PipeWriter) -> io::Result<u64> {
    setsid()?;
    dup2_stdin(File::open("/dev/null")?)?;
    dup2_stdout(&output)?;
    dup2_stderr(output)?;
    fs::write("/proc/self/oom_score_adj", SUPERVISOR_OOM_SCORE).cannot("protect the supervisor")?;
    let memory_bytes = cgroup::memory_limit()?;
    cgroup::enter(spec.processes)?;
    unshare(CloneFlags::CLONE_NEWNS).cannot("create a mount namespace")?;
    Ok(memory_bytes)
}

/// The part of [`prepare`] that runs in the sandbox's root.
fn configure(spec: &Spec, reserve: DiskReserve, memory_bytes: u64) -> io::Result<Config> {
    let mut user = Accounts::load().find(&spec.user).map_err(io::Error::other)?;
    root::complete(spec, &user, reserve, memory_bytes)?;

    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let open_files = spec.open_files.unwrap_or(hard_limit);
    setrlimit(Resource::RLIMIT_NOFILE, open_files, hard_limit.max(open_files))
        .cannot("limit the open files")?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    if !spec.allow_setuid {
        prctl::set_no_new_privs()?;
    }
    let mut config = Config::default();
    config.envs = identity::environment(&spec.identity, "/".as_ref())?;
    let home = if user.uid == 0 && user.home == "/" { "/root".to_owned() } else { user.home };
    user.home = config.envs.get("HOME").cloned().unwrap_or(home);
    config.envs.insert("HOME".to_owned(), user.home.clone());
    let is_home = |volume: &&Volume| volume.home && volume.path == Path::new(&user.home);
    config.home = spec.volumes.iter().find(is_home).map(|volume| volume.path.clone());
    config.user = Some(user);
    config.envs_file = Some(identity::ENVS_FILE.into());
    config.own_network = true;
    config.protected_envs.clone_from(&spec.protected_envs);
    config.working_dir.clone_from(&spec.working_dir);
    config.workload_oom_score_adj = Some(0);
    config.oom_counters = vec!["/sys/fs/cgroup/memory.events".into()];
    Ok(config)
}

/// Replaces this process with the workload. Returns only on failure.
fn exec(spec: &Spec, config: &Config) -> Failure {
    let Some((program, arguments)) = spec.command.split_first() else {
        return io::Error::other("the command is empty").into();
    };
    // The user could otherwise not open its output again, as /dev/stdout.
    let owned = std::os::unix::fs::fchown(io::stdout(), config.user.as_ref().map(|user| user.uid), None);
    let prepared = owned
        .and_then(|()| fs::write("/proc/self/oom_score_adj", "0"))
        .and_then(|()| std::env::set_current_dir(&config.working_dir))
        .and_then(|()| config.user.as_ref().map_or(Ok(()), User::assume));
    if let Err(error) = prepared.cannot("prepare the workload") {
        return error.into();
    }
    let error =
        Command::new(program).args(arguments).env_clear().envs(&config.envs).stdin(Stdio::null()).exec();
    Failure {
        reason: format!("{program}: {error}"),
        program_not_found: error.kind() == ErrorKind::NotFound,
        needed_image: None,
    }
}
