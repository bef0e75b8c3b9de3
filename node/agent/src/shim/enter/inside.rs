//! The stage that goes into the sandbox and becomes the command.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::unistd::setsid;
use rustix::process::ioctl_tiocsctty;

use super::copy::copy;
use super::protocol::{Order, Report, Task};
use crate::shim::children::detach_from_parent;
use crate::shim::{StageError, second_stage};

/// The namespaces that are entered, but for that of processes. That of mounts is the last, as the others' files are not
/// seen from within.
const NAMESPACES: [(&str, CloneFlags); 4] = [
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("net", CloneFlags::CLONE_NEWNET),
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// Does all of it, as a copy of the stage outside, which listens at `outside`. When there is a command to become, it does not return. The
/// result is the exit code.
pub(super) fn run(order: Order, files: Vec<OwnedFd>, outside: &UnixStream) -> i32 {
    let StageError { what, cause } = match enter(&order, outside).and_then(|()| standard(files)) {
        Ok(files) => match order.task {
            Task::Run { argv, envs, working_dir, terminal } => {
                become_command(&argv, &envs, &working_dir, terminal, files)
            }
            Task::Copy { working_dir, files: task } => {
                Report::Started.send(outside);
                return i32::from(!copy(&working_dir, &task, files));
            }
        },
        Err(error) => error,
    };
    let text = format!("{what}: {cause}");
    let report =
        if cause.kind() == io::ErrorKind::NotFound { Report::NotFound(text) } else { Report::Failed(text) };
    report.send(outside);
    1
}

/// Takes the place that the sandbox's own command has: its session, groups, limits and namespaces.
fn enter(order: &Order, outside: &UnixStream) -> Result<(), StageError> {
    detach_from_parent(outside)?;
    setsid().map_err(StageError::of("cannot create a session"))?;
    for group in &order.groups {
        group
            .join()
            .map_err(StageError::of(format!("cannot join control group {}", group.path.display())))?;
    }
    second_stage::limit(order.open_files, order.data)?;
    prctl::set_no_new_privs().map_err(StageError::of("cannot set no_new_privs"))?;
    let Some(host) = &order.host else { return Ok(()) };
    let namespaces = host.namespaces(&NAMESPACES.map(|(name, _)| name))?;
    for (namespace, (name, kind)) in namespaces.iter().zip(NAMESPACES) {
        setns(namespace, kind)
            .map_err(StageError::of(format!("cannot enter the sandbox's {name} namespace")))?;
    }
    Ok(())
}

/// Returns only if that fails.
fn become_command(
    argv: &[String],
    envs: &BTreeMap<String, String>,
    working_dir: &Path,
    terminal: bool,
    [stdin, stdout, stderr]: [OwnedFd; 3],
) -> StageError {
    if terminal && let Err(error) = ioctl_tiocsctty(&stdin) {
        return StageError::of("cannot set the controlling terminal")(error);
    }
    if !working_dir.is_dir() {
        let what = format!("working directory {}", working_dir.display());
        return StageError { what, cause: io::Error::other("no such directory") };
    }
    let program = argv.first().cloned().unwrap_or_default();
    let mut command = Command::new(&program);
    command.args(argv.iter().skip(1)).env_clear().envs(envs).current_dir(working_dir);
    let cause = command.stdin(stdin).stdout(stdout).stderr(stderr).exec();
    StageError { what: program, cause }
}

/// Three files, or one that stands for all.
fn standard(mut files: Vec<OwnedFd>) -> Result<[OwnedFd; 3], StageError> {
    let failed = StageError::of("cannot duplicate the terminal");
    while files.len() < 3 {
        match files.first().map(OwnedFd::try_clone) {
            Some(Ok(copy)) => files.push(copy),
            Some(Err(error)) => return Err(failed(error)),
            None => return Err(failed(io::Error::from(io::ErrorKind::InvalidInput))),
        }
    }
    files.try_into().map_err(|_| failed(io::Error::from(io::ErrorKind::InvalidInput)))
}
