//! `sandkeeper shim-step`: runs one step of a build as a further container of the build's sandbox.
//!
//! The step's directory is inside the sandbox's. The container writes to this process's standard output. Standard input
//! is a socket, on which the agent gets the [`Outcome`]. The step is killed when the agent closes that socket or dies, and
//! when the sandbox's shim exits, so the sandbox's lease covers it.

use std::io::{self, PipeWriter};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::fchown;
use std::os::unix::net::UnixStream;
use std::path::Path;

use fork::{Fork, fork};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, WaitOptions, pidfd_open};

use super::launcher;
use crate::forking::children::{ChildExit, kill_remaining, outcome_of, reap_next};
use crate::forking::socket::given_socket;
use crate::watch::required;
use crate::{Outcome, SandboxDir, ShimProcess, StageError};

/// Runs the step whose `spec.json` this is, until none of its processes is left.
pub(crate) fn run(spec_path: &Path) -> Result<(), StageError> {
    let agent = given_socket().map_err(StageError::context("cannot use the socket to the agent"))?;
    SigSet::all().thread_set_mask().map_err(StageError::context("cannot block signals"))?;
    prctl::set_child_subreaper(true).map_err(StageError::context("cannot become a subreaper"))?;
    let [dir, sandbox] =
        [1, 2].map(|up| SandboxDir::new(spec_path.ancestors().nth(up).unwrap_or(spec_path).into()));
    let spec = required(dir.read_spec(), "spec.json")?;
    let container = required(Ok(spec.container.as_ref()), "the container in spec.json")?;
    let mut watch =
        Watch::new(&agent, &sandbox).map_err(StageError::context("cannot watch the build's sandbox"))?;
    let launch = || {
        let output = PipeWriter::from(io::stdout().as_fd().try_clone_to_owned()?);
        // Container root could not open /dev/stdout otherwise.
        fchown(&output, Some(container.root), Some(container.root))?;
        match fork()? {
            Fork::Parent(pid) => Ok(pid),
            Fork::Child => launcher::become_runtime(
                &dir,
                &spec,
                container,
                launcher::Streams { stdout: &output, stderr: None },
                None,
            ),
        }
    };
    let outcome = launch().and_then(|launcher| watch.wait_for_exit(&dir, launcher));
    kill_remaining()?;
    let outcome = outcome.unwrap_or_else(|error| Outcome::Failed(error.to_string()));
    serde_json::to_writer(&agent, &outcome).map_err(StageError::context("cannot respond to the agent"))
}

/// Waits for children while the agent and the sandbox are alive.
struct Watch<'a> {
    agent: &'a UnixStream,
    shim: OwnedFd,
    exits: SignalFd,
    /// The first process may exit before its id is known.
    reaped: Vec<ChildExit>,
}

impl<'a> Watch<'a> {
    fn new(agent: &'a UnixStream, sandbox: &SandboxDir) -> io::Result<Self> {
        let shim = sandbox.read_process()?.filter(ShimProcess::is_running);
        let shim = shim.and_then(|shim| Pid::from_raw(shim.pid)).ok_or(io::ErrorKind::NotFound)?;
        let exits =
            SignalFd::with_flags(&Signal::SIGCHLD.into(), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        Ok(Self { agent, shim: pidfd_open(shim, PidfdFlags::empty())?, exits, reaped: Vec::new() })
    }

    fn wait_for_exit(&mut self, dir: &SandboxDir, launcher: i32) -> io::Result<Outcome> {
        if self.wait_for(launcher)? != Outcome::Exited(0) {
            let reason =
                launcher::last_logged_line(dir).unwrap_or_else(|| "see the step's output".to_owned());
            return Ok(Outcome::Failed(format!("cannot start the command: {reason}")));
        }
        let pid = launcher::first_pid(dir)?;
        if let Some(first) = ShimProcess::find(pid).filter(|_| outcome_of(&self.reaped, pid).is_none()) {
            dir.write_first_process(&first).map_err(|fault| fault.source)?;
        }
        self.wait_for(pid)
    }

    fn wait_for(&mut self, pid: i32) -> io::Result<Outcome> {
        loop {
            while self.exits.read_signal()?.is_some() {}
            let reaping = loop {
                match reap_next(WaitOptions::NOHANG) {
                    Ok(Some(child)) => self.reaped.push(child),
                    other => break other,
                }
            };
            if let Some(outcome) = outcome_of(&self.reaped, pid) {
                return Ok(outcome);
            }
            reaping?;
            let mut sources = [self.exits.as_fd(), self.agent.as_fd(), self.shim.as_fd()]
                .map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN));
            rustix::io::retry_on_intr(|| poll(&mut sources, None))?;
            if sources[1..].iter().any(|source| !source.revents().is_empty()) {
                return Err(io::Error::other("the build's sandbox has ended"));
            }
        }
    }
}
