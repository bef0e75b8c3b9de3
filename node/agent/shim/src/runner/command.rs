//! Starts the command of a run, with its limits and without privileges.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{lchown, symlink};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, exit};

use fork::{Fork, fork};
use nix::sched::{CloneFlags, CpuSet, sched_setaffinity, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::SigSet;
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use rustix::fs::fstat;
use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use sandkeeper_agent_base::boottime::BootTime;

use super::filter::RunFilter;
use super::protocol::{FILES_BYTES, JURY_PATHS, Run, Setup};
use crate::timers_of_sandboxes;

/// The first descriptor of a checker's files. Shell scripts use the low numbers themselves.
const JURY_DESCRIPTOR: i32 = 100;

/// A command whose process exists.
pub(super) struct Started {
    pub(super) pid: i32,
    pub(super) at: BootTime,
    /// Why its program could not be executed.
    pub(super) failure: Option<String>,
}

/// An error is the host's fault.
pub(super) fn start(
    setup: &Setup,
    filter: &RunFilter,
    run: &Run,
    groups: &[File],
    files: Vec<OwnedFd>,
) -> io::Result<Started> {
    let (program, arguments) = run.command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).env_clear().envs(&setup.envs).current_dir(&setup.working_dir);
    let (reader, mut writer) = io::pipe()?;
    let Fork::Parent(pid) = fork()? else {
        // The first line is the time of the start. It excludes the set-up, and any delay of the parent.
        let _ = match redirect(setup, run, &files)
            .and_then(|open| confine(setup, filter, run, groups).map(|()| open))
        {
            Ok(_open) => writeln!(writer, "{}", BootTime::now().0).and_then(|()| {
                let error = command.exec();
                write!(writer, "cannot start the command: {program}: {error}")
            }),
            Err(error) => write!(writer, "{error}"),
        };
        exit(127)
    };
    drop((writer, files));
    let text = io::read_to_string(reader)?;
    let (time, failure) = text.split_once('\n').unwrap_or((&text, ""));
    // A tiny memory limit can kill the process before it writes.
    let at = if time.is_empty() {
        BootTime::now()
    } else {
        BootTime(time.parse().map_err(|_| io::Error::other(time))?)
    };
    Ok(Started { pid, at, failure: (!failure.is_empty()).then(|| failure.to_owned()) })
}

/// Returns the descriptors that must stay open.
fn redirect(setup: &Setup, run: &Run, files: &[OwnedFd]) -> io::Result<Vec<OwnedFd>> {
    let [stdin, stdout, stderr, jury @ ..] = files else { return Err(io::ErrorKind::InvalidInput.into()) };
    if run.input_file.is_empty() { dup2_stdin(stdin) } else { dup2_stdin(File::open("/dev/null")?) }?;
    dup2_stdout(if run.output_file.is_empty() { stdout } else { stderr })?;
    dup2_stderr(stderr)?;
    let link = |(file, name): (&OwnedFd, &str)| {
        let inherited = fcntl_dupfd_cloexec(file, JURY_DESCRIPTOR)?;
        let path = setup.working_dir.join(name);
        fcntl_setfd(&inherited, FdFlags::empty())?;
        // A submission may bring a file of that name.
        let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        // Many programs open their input for writing too, which needs a copy.
        if name == run.input_file && fstat(file)?.st_size as u64 <= FILES_BYTES.min(run.limits.memory / 2) {
            io::copy(&mut File::from(file.try_clone()?), &mut File::create_new(&path)?)?;
        } else {
            symlink(format!("/proc/{}/fd/{}", Pid::this(), inherited.as_raw_fd()), &path)?;
        }
        // In a sticky directory, a user cannot follow the links of others.
        lchown(&path, Some(setup.user.uid), Some(setup.user.gid))?;
        Ok(inherited)
    };
    let named = [(stdin, run.input_file.as_str()), (stdout, &run.output_file)];
    jury.iter().zip(JURY_PATHS).chain(named).filter(|(_, name)| !name.is_empty()).map(link).collect()
}

fn confine(setup: &Setup, filter: &RunFilter, run: &Run, groups: &[File]) -> io::Result<()> {
    setsid()?;
    join(groups)?;
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    if let Some(cpu) = run.cpu {
        let mut cpus = CpuSet::new();
        cpus.set(cpu)?;
        sched_setaffinity(Pid::from_raw(0), &cpus)?;
    }
    for (resource, limit) in [
        (Resource::RLIMIT_CORE, Some(0)),
        (Resource::RLIMIT_STACK, Some(run.limits.stack)),
        (Resource::RLIMIT_FSIZE, run.limits.file_size),
        (Resource::RLIMIT_NOFILE, Some(setup.open_files)),
        (Resource::RLIMIT_SIGPENDING, Some(timers_of_sandboxes())),
        (Resource::RLIMIT_NPROC, groups.is_empty().then_some(setup.processes)),
    ] {
        if let Some(limit) = limit {
            let hard = getrlimit(resource)?.1;
            let limit = limit.min(hard);
            // Many solutions ask for an unlimited stack. The memory limit still bounds it.
            let may_rise = resource == Resource::RLIMIT_STACK && limit >= run.limits.memory;
            setrlimit(resource, limit, if may_rise { hard } else { limit })?;
        }
    }
    setup.user.assume()?;
    // The filter sets no_new_privs, so even root regains none of them.
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    filter.apply(run).map_err(io::Error::other)?;
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Puts the calling process into the control groups with these member lists.
pub(super) fn join(groups: &[File]) -> io::Result<()> {
    groups.iter().try_for_each(|mut members| members.write_all(b"0"))
}
