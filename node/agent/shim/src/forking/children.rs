//! Sets up and reaps forked children.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::dup2_stdin;
use procfs::process::all_processes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, WaitOptions, wait, waitpid};

use crate::{Outcome, StageError};

/// A forked child's first steps. It releases the parent's standard input, whose closing signals the parent's exit. It
/// unblocks signals, and has the kernel kill it when the parent dies. Only the parent has the other end of `link`.
pub(crate) fn detach_from_parent(link: &impl AsFd) -> Result<(), StageError> {
    File::open("/dev/null")
        .and_then(|nothing| Ok(dup2_stdin(nothing)?))
        .map_err(StageError::context("cannot detach from the parent's standard input"))?;
    SigSet::empty().thread_set_mask().map_err(StageError::context("cannot unblock signals"))?;
    prctl::set_pdeathsig(Signal::SIGKILL)
        .map_err(StageError::context("cannot set the parent-death signal"))?;
    // If the parent has already died, the other end is closed.
    let mut other = [PollFd::new(link, PollFlags::empty())];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut other, Some(&now)).map_err(StageError::context("cannot poll the parent process"))?;
    if other[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
        let what = "the parent process has exited".to_owned();
        return Err(StageError { what, cause: io::ErrorKind::BrokenPipe.into() });
    }
    Ok(())
}

/// A child that has been reaped.
pub(crate) struct ChildExit {
    pub(crate) pid: i32,
    pub(crate) outcome: Outcome,
}

/// How the process `pid` has ended, if it is among `reaped`.
pub(crate) fn outcome_of(reaped: &[ChildExit], pid: i32) -> Option<Outcome> {
    reaped.iter().find(|child| child.pid == pid).map(|child| child.outcome.clone())
}

/// Reaps a child. `None`: none has exited, and `options` say not to wait.
///
/// This avoids nix, which reaps a child and then fails if a real-time signal killed it.
///
/// # Errors
/// If there are no children (`ECHILD`).
pub(crate) fn reap_next(options: WaitOptions) -> io::Result<Option<ChildExit>> {
    loop {
        match wait(options) {
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
            Ok(None) => return Ok(None),
            Ok(Some((pid, status))) => {
                let exited = status.exit_status().map(Outcome::Exited);
                // Stopped children are not requested.
                if let Some(outcome) = exited.or(status.terminating_signal().map(Outcome::Signalled)) {
                    return Ok(Some(ChildExit { pid: pid.as_raw_pid(), outcome }));
                }
            }
        }
    }
}

/// Waits until this child has exited. A missing child is not an error.
pub(crate) fn wait_for(child: i32) {
    while matches!(waitpid(Pid::from_raw(child), WaitOptions::empty()), Err(Errno::INTR)) {}
}

/// Kills and reaps the processes that left the group, which the kernel has reparented to this subreaper.
pub(crate) fn kill_remaining() -> Result<(), StageError> {
    let mut options = WaitOptions::NOHANG;
    loop {
        match reap_next(options) {
            Ok(Some(_)) => options = WaitOptions::NOHANG,
            // One of the killed children exits soon.
            Ok(None) => {
                kill_children()?;
                options = WaitOptions::empty();
            }
            Err(error) if error.raw_os_error() == Some(nix::Error::ECHILD as i32) => return Ok(()),
            Err(error) => return Err(StageError::context("cannot wait for the remaining processes")(error)),
        }
    }
}

/// Sends SIGKILL to every child of this process. Their children become this one's, and are killed in the next round.
pub(crate) fn kill_children() -> Result<(), StageError> {
    let failed = |error| StageError::context("cannot list processes")(io::Error::other(error));
    let own = nix::unistd::Pid::this().as_raw();
    for process in all_processes().map_err(failed)?.flatten() {
        // A process that has exited meanwhile has no stat.
        if process.stat().is_ok_and(|stat| stat.ppid == own) {
            let _ = kill(nix::unistd::Pid::from_raw(process.pid()), Signal::SIGKILL);
        }
    }
    Ok(())
}
