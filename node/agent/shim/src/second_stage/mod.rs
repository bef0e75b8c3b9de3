//! The second stage: sets up the workload's execution environment and starts it.
//!
//! It reports to the shim through a pipe: `started`, then `exited N` or `signalled N`. A failed start is
//! `failed REASON`, or `unable REASON` if the host is at fault. A second stage that execs the workload only closes the
//! pipe.

mod mounts;

use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SignalFd;
use nix::unistd::{Pid, dup2_stderr, dup2_stdout, sethostname, setsid};
use rustix::process::WaitOptions;
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::spec::Overcommit;
use sandkeeper_supervisor::{PAUSE, ends_pause};

use crate::cgroup::{Group, join_groups};
use crate::forking::children::{ChildExit, detach_from_parent, reap_next};
use crate::{Outcome, ShimSpec, StageError};

/// The status for a workload that could not start.
pub(super) const FAILED: &str = "failed";
/// The status if the host is at fault.
pub(super) const UNABLE: &str = "unable";

/// Runs the stage in a fork of the shim. Returns this process's exit code, which matters only for debugging.
pub(super) fn run(spec: &ShimSpec, mut status: PipeWriter, log: &File) -> i32 {
    let mut error_kind = UNABLE;
    let Err(error) = start(spec, &mut status, log, &mut error_kind) else { return 0 };
    let line = format!("{error_kind} {error}").replace('\n', " ");
    // The error also goes to the log, for users. The stage exits even if a write fails.
    let _ = writeln!(io::stderr(), "{error}");
    let _ = send_status(&mut status, &line);
    1
}

/// `error_kind`: the status with which an error is reported.
fn start(
    spec: &ShimSpec,
    status: &mut PipeWriter,
    log: &File,
    error_kind: &mut &str,
) -> Result<(), StageError> {
    dup2_stdout(log)
        .and_then(|()| dup2_stderr(log))
        .map_err(StageError::context("cannot redirect output to the log"))?;
    // Without the shim, nothing would enforce the sandbox's deadline.
    detach_from_parent(status)?;
    setsid().map_err(StageError::context("cannot create a session"))?;
    join_groups(&spec.groups, Group::join)?;
    limit(spec.open_files, spec.data)?;
    prctl::set_no_new_privs().map_err(StageError::context("cannot set no_new_privs"))?;
    let volumes = spec.volumes.as_ref().filter(|_| spec.namespaces);
    if spec.namespaces {
        enter_namespaces(&spec.sandbox.name)?;
        enter_network(spec)?;
        if let Some(volumes) = volumes {
            mounts::stage(volumes)?;
        }
        spec.credentials.iter().try_for_each(|path| mounts::hide_credentials(path))?;
    }
    // From here on, errors are the sandbox's fault.
    *error_kind = FAILED;
    let memory_bytes = spec.sandbox.memory_bytes;
    if let Some(volumes) = volumes {
        mounts::attach(volumes, memory_bytes)?;
    }
    if spec.namespaces && memory_bytes > 0 {
        mounts::replace_shm(memory_bytes, &spec.working_dir)?;
    }
    let program = spec.argv.first().cloned().unwrap_or_default();
    if !spec.working_dir.is_dir() {
        let what = format!("working directory {}", spec.working_dir.display());
        return Err(StageError { what, cause: io::ErrorKind::NotFound.into() });
    }
    if spec.argv == [PAUSE] {
        return pause(status);
    }
    let may_exceed_reservation = memory_bytes == 0 || spec.sandbox.overcommit() == Overcommit::Memory;
    if may_exceed_reservation && spec.runtime() == "process" {
        // The kernel must kill it before any sandbox that reserves its limit, as every virtual machine does.
        let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    }
    let mut workload = Command::new(&program);
    workload
        .args(&spec.argv[1..])
        .env_clear()
        .envs(spec.envs.iter())
        .current_dir(&spec.working_dir)
        .stdin(Stdio::null());
    if !spec.namespaces {
        return Err(StageError { what: program, cause: workload.exec() });
    }
    let child = workload.spawn().map_err(|error| {
        // There are no resources for another process.
        if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::OutOfMemory) {
            *error_kind = UNABLE;
        }
        StageError::context(program)(error)
    })?;
    send_status(status, "started")?;
    let line = reap_until(child.id() as i32)?;
    send_status(status, &line)
}

/// Stands in for the workload until the shim stops it, and reaps the orphans of its namespace.
fn pause(status: &mut PipeWriter) -> Result<(), StageError> {
    let signals = SigSet::all().thread_block().and_then(|()| SignalFd::new(&SigSet::all()));
    let signals = signals.map_err(StageError::context("cannot block signals"))?;
    send_status(status, "started")?;
    loop {
        match signals.read_signal() {
            Ok(Some(signal)) if ends_pause(&signal) => break,
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(StageError::context("cannot wait for a signal")(error)),
        }
        while let Ok(Some(_)) = reap_next(WaitOptions::NOHANG) {}
    }
    send_status(status, "exited 0")
}

/// In one write, so that the shim never reads half of a line.
fn send_status(status: &mut PipeWriter, line: &str) -> Result<(), StageError> {
    status.write_all(format!("{line}\n").as_bytes()).map_err(StageError::context("cannot write to the shim"))
}

/// Reaps the orphans that process 1 inherits, until the workload exits. Returns the status line for that exit.
fn reap_until(workload: i32) -> Result<String, StageError> {
    loop {
        match reap_next(WaitOptions::empty()).map_err(StageError::context("cannot wait for the workload"))? {
            Some(ChildExit { pid, outcome: Outcome::Exited(code) }) if pid == workload => {
                return Ok(format!("exited {code}"));
            }
            Some(ChildExit { pid, outcome: Outcome::Signalled(number) }) if pid == workload => {
                return Ok(format!("signalled {number}"));
            }
            _ => {}
        }
    }
}

/// RLIMIT_SIGPENDING of sandboxes: half of the host's limit. The kernel counts timers per user, and shims and guards
/// need theirs to enforce deadlines.
pub fn timers_of_sandboxes() -> u64 {
    getrlimit(Resource::RLIMIT_SIGPENDING).map_or(FALLBACK_TIMERS, |(_, hard)| hard / 2)
}

/// The fallback if the host's limit is unknown.
const FALLBACK_TIMERS: u64 = 1_024;

/// `open_files`: RLIMIT_NOFILE. `data`: RLIMIT_DATA in bytes. (Not RLIMIT_AS: Go and Node reserve more than they ever use.)
pub(super) fn limit(open_files: u64, data: Option<u64>) -> Result<(), StageError> {
    let set = |resource, value: u64, name: &str| {
        setrlimit(resource, value, value)
            .map_err(StageError::context(format!("cannot limit {name} to {value}")))
    };
    set(Resource::RLIMIT_CORE, 0, "core files")?;
    let (_, hard) =
        getrlimit(Resource::RLIMIT_NOFILE).map_err(StageError::context("cannot read the open file limit"))?;
    set(Resource::RLIMIT_NOFILE, open_files.min(hard), "open files")?;
    set(Resource::RLIMIT_SIGPENDING, timers_of_sandboxes(), "timers")?;
    data.map_or(Ok(()), |bytes| set(Resource::RLIMIT_DATA, bytes, "memory"))
}

/// The shim has already created the PID namespace. Its first process creates the other namespaces.
fn enter_namespaces(host_name: &str) -> Result<(), StageError> {
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS)
        .map_err(StageError::context("cannot create namespaces"))?;
    let none: Option<&str> = None;
    // Mounts made here do not reach the host, but the host's unmounts propagate here. Otherwise each sandbox would keep
    // the disks that were mounted at its start busy, and delay their writeback until it exits.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)
        .map_err(StageError::context("cannot isolate mounts"))?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("proc"), "/proc", Some("proc"), flags, none)
        .map_err(StageError::context("cannot mount /proc"))?;
    if host_name.is_empty() {
        return Ok(());
    }
    sethostname(host_name).map_err(StageError::context("cannot set the host name"))
}

/// Enters the sandbox's network namespace, if it has one.
fn enter_network(spec: &ShimSpec) -> Result<(), StageError> {
    if let Some(network) = &spec.network {
        let entered = File::open(network).and_then(|network| Ok(setns(network, CloneFlags::CLONE_NEWNET)?));
        entered
            .map_err(StageError::context(format!("cannot enter network namespace {}", network.display())))?;
    }
    // Otherwise this sandbox would keep other sandboxes' networks alive. The mount may not exist.
    let _ = umount2(netns::DIRECTORY, MntFlags::MNT_DETACH);
    let Some(resolv_conf) = &spec.resolv_conf else { return Ok(()) };
    let none: Option<&str> = None;
    mount(Some(resolv_conf), "/etc/resolv.conf", none, MsFlags::MS_BIND, none)
        .map_err(StageError::context("cannot replace /etc/resolv.conf"))
}

/// Checks whether namespaces can be created. The agent runs this once, in a separate process. It creates a PID
/// namespace, and a child in it creates the rest.
pub(super) fn probe() -> Result<(), StageError> {
    if Pid::this() == Pid::from_raw(1) {
        return enter_namespaces("probe");
    }
    unshare(CloneFlags::CLONE_NEWPID).map_err(StageError::context("cannot create a PID namespace"))?;
    let output = Command::new("/proc/self/exe")
        .arg(super::PROBE)
        .stdin(Stdio::null())
        .output()
        .map_err(StageError::context("cannot start a process in a PID namespace"))?;
    if output.status.success() {
        return Ok(());
    }
    let what = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(StageError { what, cause: io::ErrorKind::PermissionDenied.into() })
}
