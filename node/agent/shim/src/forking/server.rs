//! `sandkeeper shim-server`: forks the agent's shims, guards, and helpers that enter a sandbox.
//!
//! Loading a program of this size takes milliseconds of CPU time, mostly for relocations. A fork takes a fraction of a
//! millisecond, and shares its memory with the others.
//!
//! The server exits when the agent's socket closes. Its children keep running.

use std::ffi::{CString, OsString};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;

use fork::{Fork, fork};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use procfs::process::Process;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::WaitOptions;

use super::children::{reap_next, wait_for};
use super::socket::{Received, given_socket, receive_with_files};
use crate::files::VERSION;
use crate::{ShimProcess, StageError};

/// Sent before a request is carried out, and so before its response.
pub(crate) const BEGUN: &str = ".";

/// The response to a request: the new process, or an error.
pub(crate) type ForkResponse = Result<ShimProcess, String>;

/// Serves until the agent is gone, and returns `None`. In each forked child, it returns the child's arguments.
pub(crate) fn run() -> Result<Option<Vec<OsString>>, StageError> {
    let agent = given_socket().map_err(StageError::context("cannot use the socket to the agent"))?;
    prctl::set_name(c"shim-server").map_err(StageError::context("cannot set the process name"))?;
    // Ctrl-C in the agent's terminal must stop only the agent, not its sandboxes.
    setsid().map_err(StageError::context("cannot create a session"))?;
    let exit_signal = SigSet::from(Signal::SIGCHLD);
    exit_signal.thread_block().map_err(StageError::context("cannot block a signal"))?;
    let exits = SignalFd::with_flags(&exit_signal, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .map_err(StageError::context("cannot watch for child exits"))?;
    loop {
        let mut sources = [PollFd::new(&agent, PollFlags::IN), PollFd::new(&exits, PollFlags::IN)];
        match poll(&mut sources, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(StageError::context("cannot wait for requests")(error)),
        }
        let has_request = !sources[0].revents().is_empty();
        while let Ok(Some(_)) = exits.read_signal() {}
        while let Ok(Some(_)) = reap_next(WaitOptions::NOHANG) {}
        if !has_request {
            continue;
        }
        let received = receive_with_files::<Vec<OsString>>(&agent)
            .map_err(StageError::context("cannot read a request"))?;
        let Some(Received { message: arguments, files }) = received else { return Ok(None) };
        // If the response is lost, this tells the agent that the fork may have happened.
        send(&agent, BEGUN).map_err(StageError::context("cannot respond to the agent"))?;
        let response = match fork() {
            Ok(Fork::Child) => {
                exit_signal.thread_unblock().map_err(StageError::context("cannot unblock a signal"))?;
                set_up_child(&arguments, files)?;
                return Ok(Some(arguments));
            }
            Ok(Fork::Parent(pid)) => describe(pid),
            Err(error) => Err(error.to_string()),
        };
        // Only the child keeps these, so its close is the last.
        drop(files);
        let response =
            serde_json::to_string(&response).map_err(StageError::context("cannot respond to the agent"))?;
        send(&agent, &format!("{response}\n")).map_err(StageError::context("cannot respond to the agent"))?;
    }
}

/// Installs a child's files, and sets the name that `ps` shows.
fn set_up_child(arguments: &[OsString], files: Vec<OwnedFd>) -> Result<(), StageError> {
    let [stdin, stdout, stderr] = <[OwnedFd; 3]>::try_from(files).map_err(|files| {
        let cause = io::Error::from(io::ErrorKind::InvalidInput);
        StageError { what: format!("expected 3 file descriptors, received {}", files.len()), cause }
    })?;
    dup2_stdin(stdin)
        .and_then(|()| dup2_stdout(stdout))
        .and_then(|()| dup2_stderr(stderr))
        .map_err(StageError::context("cannot redirect the standard streams"))?;
    if let Some(name) = arguments.get(1).and_then(|name| CString::new(name.clone().into_vec()).ok()) {
        prctl::set_name(&name).map_err(StageError::context("cannot set the process name"))?;
    }
    Ok(())
}

/// An unreaped child can be inspected even after its exit. One that cannot be identified is killed, because it would be
/// reported as not started.
fn describe(pid: i32) -> ForkResponse {
    match Process::new(pid).and_then(|process| process.stat()) {
        Ok(stat) => Ok(ShimProcess { version: VERSION, pid, start_ticks: stat.starttime, thaws: true }),
        Err(error) => {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            wait_for(pid);
            Err(error.to_string())
        }
    }
}

fn send(mut agent: &UnixStream, text: &str) -> io::Result<()> {
    agent.write_all(text.as_bytes())
}
