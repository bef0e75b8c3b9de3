//! Copies of a process of ours: how each begins, and how it is known to have ended.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::dup2_stdin;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, WaitOptions, wait, waitpid};

use super::{Outcome, StageError};

/// What a copy does first: lets go of its parent's standard input, by whose end somebody knows that the parent is gone; hears signals, which its
/// parent waits for; and has the kernel kill it when its parent dies, which alone has the other end of `link`.
pub(super) fn detach_from_parent(link: &impl AsFd) -> Result<(), StageError> {
    File::open("/dev/null")
        .and_then(|nothing| Ok(dup2_stdin(nothing)?))
        .map_err(StageError::of("cannot detach from the parent's standard input"))?;
    SigSet::empty().thread_set_mask().map_err(StageError::of("cannot unblock signals"))?;
    prctl::set_pdeathsig(Signal::SIGKILL).map_err(StageError::of("cannot set the parent-death signal"))?;
    // It may have died before that: then the other end is closed.
    let (mut other, now) = ([PollFd::new(link, PollFlags::empty())], Timespec { tv_sec: 0, tv_nsec: 0 });
    poll(&mut other, Some(&now)).map_err(StageError::of("cannot poll the parent process"))?;
    if other[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
        let what = "the parent process has exited".to_owned();
        return Err(StageError { what, cause: io::ErrorKind::BrokenPipe.into() });
    }
    Ok(())
}

/// Takes a child that has ended out of the list of processes, and says which it was and how it ended. `None`: none has, and `options` say not
/// to wait.
///
/// (Not by nix: it takes a child out and then fails if that was killed by a real-time signal.)
///
/// # Errors
/// If there are no children (`ECHILD`).
pub(super) fn next_ended(options: WaitOptions) -> io::Result<Option<(i32, Outcome)>> {
    loop {
        match wait(options) {
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
            Ok(None) => return Ok(None),
            Ok(Some((pid, status))) => {
                let exited = status.exit_status().map(Outcome::Exited);
                // Those that are only stopped are not asked for.
                if let Some(outcome) = exited.or(status.terminating_signal().map(Outcome::Signalled)) {
                    return Ok(Some((pid.as_raw_pid(), outcome)));
                }
            }
        }
    }
}

/// Waits until this child has ended. That there is none any more is as good.
pub(super) fn wait_for(child: i32) {
    while matches!(waitpid(Pid::from_raw(child), WaitOptions::empty()), Err(Errno::INTR)) {}
}
