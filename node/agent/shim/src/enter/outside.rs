//! The stage that stays outside. It starts the inside stage, and relays between it and the agent.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::process::exit;
use std::time::{Duration, Instant};

use fork::{Fork, fork};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, setsid};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::WaitOptions;

use super::inside;
use super::protocol::{Order, Report};
use crate::forking::children::{reap_next, wait_for};
use crate::forking::socket::{Received, given_socket, receive_with_files};
use crate::{Outcome, StageError};

/// How long a command may take to end once its caller has gone, before it is killed.
const GRACE: Duration = Duration::from_secs(3);

/// Runs the stage.
pub(crate) fn run() -> Result<(), StageError> {
    let agent = given_socket().map_err(StageError::context("cannot use the socket to the agent"))?;
    // Leave the agent's process group to avoid terminal signals, and block signals so that none is missed.
    setsid().map_err(StageError::context("cannot create a session"))?;
    SigSet::all().thread_set_mask().map_err(StageError::context("cannot block signals"))?;
    let children =
        SignalFd::with_flags(&SigSet::from(Signal::SIGCHLD), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
            .map_err(StageError::context("cannot watch for the command's exit"))?;
    let received = receive_with_files(&agent).map_err(StageError::context("cannot read the request"))?;
    let Some(Received { message: order, files }) = received else { return Ok(()) };
    let begun = prepare(&order).and_then(|pair| {
        Ok((pair, fork().map_err(StageError::context("cannot start a process in the sandbox"))?))
    });
    let started = match begun {
        Ok(((socket, theirs), Fork::Child)) => {
            // These belong to the outside stage.
            drop((agent, children, socket));
            exit(inside::run(order, files, &theirs))
        }
        Ok(((socket, theirs), Fork::Parent(pid))) => {
            // A reader sees the end of these only once every copy is closed.
            drop((theirs, files));
            read_first_report(&socket).map(|report| (Pid::from_raw(pid), report))
        }
        Err(error) => Err(error),
    };
    match started {
        Ok((command, Report::Started)) => {
            Report::Started.send(&agent);
            TaskMonitor { agent, children, command, kill_at: None }.run()
        }
        Ok((command, report)) => {
            // It ends by itself, and quickly.
            wait_for(command.as_raw());
            report.send(&agent);
            Ok(())
        }
        Err(error) => {
            Report::Failed(error.to_string()).send(&agent);
            Ok(())
        }
    }
}

/// Makes the next child start inside the sandbox, and creates its report socket.
fn prepare(order: &Order) -> Result<(UnixStream, UnixStream), StageError> {
    if let Some(host) = &order.host {
        let namespace = host.namespaces(&["pid"])?;
        // For its children only.
        setns(&namespace[0], CloneFlags::CLONE_NEWPID)
            .map_err(StageError::context("cannot enter the sandbox's PID namespace"))?;
    }
    // The child cannot be inspected from the sandbox. An exec makes it dumpable again.
    prctl::set_dumpable(false).map_err(StageError::context("cannot clear the dumpable flag"))?;
    UnixStream::pair().map_err(StageError::context("cannot create a socket"))
}

/// Reads the first report of the inside stage.
fn read_first_report(socket: &UnixStream) -> Result<Report, StageError> {
    let mut first = String::new();
    BufReader::new(socket)
        .read_line(&mut first)
        .map_err(StageError::context("cannot read the command's start status"))?;
    // End of file means that the exec closed the socket.
    if first.is_empty() { Ok(Report::Started) } else { parse_report(&first) }
}

fn parse_report(line: &str) -> Result<Report, StageError> {
    serde_json::from_str(line).map_err(|error| {
        StageError::context("cannot parse the command's start status")(io::Error::from(error))
    })
}

/// Waits for a running task.
struct TaskMonitor {
    agent: UnixStream,
    children: SignalFd,
    command: Pid,
    /// Set once its caller has gone.
    kill_at: Option<Instant>,
}

impl TaskMonitor {
    fn run(&mut self) -> Result<(), StageError> {
        self.agent
            .set_nonblocking(true)
            .map_err(StageError::context("cannot use the socket to the agent"))?;
        loop {
            if let Some(end) = reap()? {
                end.send(&self.agent);
                return Ok(());
            }
            self.wait()?;
            while let Ok(Some(_)) = self.children.read_signal() {}
            match self.kill_at {
                None => self.read_input(),
                Some(at) if at <= Instant::now() => self.kill(),
                Some(_) => {}
            }
        }
    }

    /// Waits for an event or the kill deadline.
    fn wait(&self) -> Result<(), StageError> {
        let mut sources = vec![PollFd::new(&self.children, PollFlags::IN)];
        let timeout = if let Some(at) = self.kill_at {
            let left = at.saturating_duration_since(Instant::now());
            Some(Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() })
        } else {
            sources.push(PollFd::new(&self.agent, PollFlags::IN));
            None
        };
        match poll(&mut sources, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(StageError::context("cannot wait for the command")(io::Error::from(error))),
        }
    }

    /// The agent sends nothing more. A closed socket means that the caller is gone.
    fn read_input(&mut self) {
        match self.agent.read(&mut [0; 64]) {
            Ok(1..) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Ok(0) | Err(_) => {
                let _ = killpg(self.command, Signal::SIGHUP);
                let _ = killpg(self.command, Signal::SIGTERM);
                self.kill_at = Some(Instant::now() + GRACE);
            }
        }
    }

    fn kill(&mut self) {
        let _ = killpg(self.command, Signal::SIGKILL);
        let _ = kill(self.command, Signal::SIGKILL);
        // SIGKILL may take a moment, and repeating it is harmless.
        self.kill_at = Some(Instant::now() + Duration::from_secs(1));
    }
}

/// Reaps the command, which is the only child, if it has exited.
fn reap() -> Result<Option<Report>, StageError> {
    let ended = reap_next(WaitOptions::NOHANG).map_err(StageError::context("cannot wait for the command"))?;
    Ok(ended.and_then(|child| match child.outcome {
        Outcome::Exited(code) => Some(Report::Exited(code)),
        Outcome::Signalled(number) => Some(Report::Signalled(number)),
        Outcome::Failed(_) => None,
    }))
}
