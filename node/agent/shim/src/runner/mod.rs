//! `sandkeeper shim-runner`: runs one program of a job many times, each time in new namespaces
//! (`docs/develop/decisions/066-cases-are-forked.md`).
//!
//! ```text
//! shim-runner ──► runner ──for each run──► process 1 ──► the command
//! ```
//! The runner is process 1 of a namespace too. It exits with the agent or with the job's sandbox, and so all runs die.
//!
//! Architecture invariant: once it has entered the sandbox, no process here has a directory of the host open.

mod allocations;
mod command;
mod files;
mod filter;
mod init;
pub mod protocol;
mod root;
mod sample;
mod saved;

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::exit;

use fork::{Fork, fork};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, setgid, setuid};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use self::allocations::HugeAllocations;
use self::filter::RunFilter;
use self::protocol::{Report, Request, Setup};
use crate::StageError;
use crate::forking::children::wait_for;
use crate::forking::socket::{Received, given_socket, receive, send};

/// Serves the agent on standard input.
pub(super) fn run() -> Result<(), StageError> {
    prctl::set_name(c"shim-runner").map_err(StageError::context("cannot set the process name"))?;
    let agent = given_socket().map_err(StageError::context("cannot use the socket to the agent"))?;
    let received = receive(&agent).map_err(StageError::context("cannot read the settings"))?;
    let Some(Received { message: setup, .. }) = received else { return Ok(()) };
    sandkeeper_agent_base::apparmor::use_container_profile();
    let runner = Runner::start(setup);
    let ready = runner.as_ref().map(drop).map_err(ToString::to_string);
    send(&agent, &ready, &[]).map_err(StageError::context("cannot respond to the agent"))?;
    runner?.serve(&agent).map_err(StageError::context("cannot start a run"))
}

struct Runner {
    setup: Setup,
    /// The sandbox's first process.
    sandbox: OwnedFd,
    /// This process, which leads back to its PID namespace.
    own: OwnedFd,
    filter: RunFilter,
    allocations: HugeAllocations,
}

impl Runner {
    /// Enters the sandbox. It returns in a child of the calling process.
    fn start(setup: Setup) -> Result<Self, StageError> {
        let sandbox =
            open_process(setup.sandbox.pid).map_err(StageError::context("the sandbox has exited"))?;
        sandkeeper_supervisor::block_signals().map_err(StageError::context("cannot block signals"))?;
        // The kernel must kill a run before the sandbox's supervisor. With the privilege, this also sets the minimum.
        let _ = fs::write("/proc/self/oom_score_adj", setup.oom_score.unwrap_or(1_000).to_string());
        enter(&setup)?;
        if let Fork::Parent(pid) = fork().map_err(StageError::context("cannot start the runner"))? {
            wait_for(pid);
            exit(0);
        }
        umask(Mode::from_bits_truncate(0o022));
        root::prepare().map_err(StageError::context("cannot prepare the file system"))?;
        let own = open_process(1).map_err(StageError::context("cannot open the runner's process"))?;
        let filter = filter::install(&setup.seccomp).map_err(io::Error::other);
        Ok(Self {
            setup,
            sandbox,
            own,
            filter: filter.map_err(StageError::context("cannot filter system calls"))?,
            allocations: HugeAllocations::watch().map_err(StageError::context("cannot watch allocations"))?,
        })
    }

    fn serve(&self, agent: &UnixStream) -> io::Result<()> {
        while self.wait(agent)? {
            let Some(Received { message: request, mut files }) = receive::<Request>(agent)? else { break };
            if files.len() <= request.groups {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let socket = UnixStream::from(files.remove(0));
            unshare(CloneFlags::CLONE_NEWPID)?;
            let Fork::Parent(pid) = fork()? else {
                let groups: Vec<File> = files.drain(..request.groups).map(File::from).collect();
                if let Err(error) = init::run(
                    &self.setup,
                    &self.filter,
                    &self.allocations,
                    &request.action,
                    &socket,
                    &groups,
                    files,
                ) {
                    // The agent may be gone.
                    let _ = send(&socket, &Err::<Report, _>(error.to_string()), &[]);
                }
                exit(0)
            };
            drop(files);
            // The kernel creates the next PID namespace only for a process whose children start in its own.
            setns(&self.own, CloneFlags::CLONE_NEWPID)?;
            if !self.wait(&open_process(pid)?)? {
                break;
            }
            wait_for(pid);
        }
        Ok(())
    }

    /// Waits until `source` is readable. Returns false if the sandbox has ended.
    fn wait(&self, source: &impl AsFd) -> io::Result<bool> {
        let mut sources = [PollFd::new(&self.sandbox, PollFlags::IN), PollFd::new(source, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut sources, None))?;
        Ok(sources[0].revents().is_empty())
    }
}

fn open_process(pid: i32) -> io::Result<OwnedFd> {
    Ok(pidfd_open(Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty())?)
}

/// Joins the sandbox's namespaces, except that of its processes.
fn enter(setup: &Setup) -> Result<(), StageError> {
    let own_network = fs::read_link("/proc/self/ns/net").ok();
    let has_network = fs::read_link(format!("/proc/{}/ns/net", setup.sandbox.pid)).ok() != own_network;
    // The network comes first, because the sandbox's user namespace may not own it.
    let names = [has_network.then_some("net"), setup.joins_users.then_some("user"), Some("uts"), Some("mnt")];
    let namespaces = setup.sandbox.namespaces(&names.into_iter().flatten().collect::<Vec<_>>())?;
    let join = || {
        namespaces.iter().try_for_each(|namespace| setns(namespace, CloneFlags::empty()))?;
        setgid(Gid::from_raw(0))?;
        setuid(Uid::from_raw(0))?;
        prctl::set_dumpable(false)?;
        unshare(CloneFlags::CLONE_NEWPID)
    };
    join().map_err(StageError::context("cannot enter the sandbox"))
}
