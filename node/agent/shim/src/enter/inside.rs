//! The stage that enters the sandbox.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::unistd::{chroot, setsid};
use sandkeeper_agent_base::overlay::{Overlay, unshare_mounts};

use super::copy::copy;
use super::protocol::{FilesTask, Order, Report, Task};
use crate::cgroup::{Group, join_groups};
use crate::forking::children::detach_from_parent;
use crate::{GUEST, StageError, second_stage, supervisor};

/// The namespaces to enter, except the PID namespace. The mount namespace comes last, because it hides the others'
/// files.
const NAMESPACES: [(&str, CloneFlags); 4] = [
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("net", CloneFlags::CLONE_NEWNET),
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// Runs the task as a child of the stage outside, which listens at `outside`. Returns the exit code.
pub(super) fn run(order: Order, files: Vec<OwnedFd>, outside: &UnixStream) -> i32 {
    let files = <[OwnedFd; 3]>::try_from(files)
        .map_err(|_| StageError::context("expected 3 file descriptors")(io::ErrorKind::InvalidInput));
    let error = match enter(&order, outside).and(files) {
        Ok(files) => match order.task {
            Task::Supervise { envs } => become_supervisor(&envs, files),
            Task::Copy { working_dir, files: task } => {
                Report::Started.send(outside);
                return i32::from(!copy(&working_dir, &task, files));
            }
            Task::ReadLayer { overlay, path } => match change_root(&overlay) {
                Ok(()) => {
                    Report::Started.send(outside);
                    return i32::from(!copy(Path::new("/"), &FilesTask::Read { path }, files));
                }
                Err(error) => StageError::context("cannot mount the container's files")(error),
            },
        },
        Err(error) => error,
    };
    Report::Failed(error.to_string()).send(outside);
    1
}

/// Joins the session, groups, limits and namespaces of the sandbox's main command.
fn enter(order: &Order, outside: &UnixStream) -> Result<(), StageError> {
    detach_from_parent(outside)?;
    setsid().map_err(StageError::context("cannot create a session"))?;
    join_groups(&order.groups, Group::join)?;
    second_stage::limit(order.open_files, None)?;
    prctl::set_no_new_privs().map_err(StageError::context("cannot set no_new_privs"))?;
    let Some(host) = &order.host else { return Ok(()) };
    let namespaces = host.namespaces(&NAMESPACES.map(|(name, _)| name))?;
    for (namespace, (name, kind)) in namespaces.iter().zip(NAMESPACES) {
        setns(namespace, kind)
            .map_err(StageError::context(format!("cannot enter the sandbox's {name} namespace")))?;
    }
    Ok(())
}

/// Makes a container's files the root directory, so that none of their links leads to the host's.
fn change_root(overlay: &Overlay) -> io::Result<()> {
    unshare_mounts()?;
    // Any directory outside the layers would do, and this one exists also on a full disk.
    overlay.mount_read_only(&overlay.work)?;
    chroot(&overlay.work)?;
    std::env::set_current_dir("/")
}

/// Returns only if that fails. Only a new program can have the sandbox's marks in `/proc/PID/environ`.
fn become_supervisor(envs: &BTreeMap<String, String>, [stdin, stdout, stderr]: [OwnedFd; 3]) -> StageError {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("sandkeeper").args([GUEST, supervisor::SIDE]).env_clear().envs(envs).current_dir("/");
    StageError::context("cannot run this program in the sandbox")(
        command.stdin(stdin).stdout(stdout).stderr(stderr).exec(),
    )
}
