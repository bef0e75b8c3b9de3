//! The agent's side of a runner: it reads the output of each run, and enforces the limits on output and time.
//! Everything here blocks.

use std::fs::File;
use std::io::{self, ErrorKind, PipeReader, Read as _, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sandkeeper_agent_shim::runner::protocol::{
    Action, FILES_BYTES, Limits, NewFile, Report, Request, Run, Setup,
};
use sandkeeper_agent_shim::{Outcome, receive, send};
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use super::clock::Clock;
use super::groups::{Parents, RunGroups};
use crate::runtime::stats::Used;

/// How often a run's CPU time and cancellation are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How long a runner may take for anything but the command itself.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A pipe that a run writes to, and the destination of its data.
pub struct Sink<'a> {
    pub pipe: PipeReader,
    pub destination: &'a mut dyn Write,
}

/// Where a run writes what counts towards its output limit.
pub struct Outputs<'a> {
    pub pipes: [Sink<'a>; 2],
    pub file: Option<&'a File>,
}

/// How a command has ended, and what it has used.
pub struct Measured {
    pub outcome: Outcome,
    pub wall_time: Duration,
    /// The part of `wall_time` that was lost to other work on the host.
    pub lost_time: Duration,
    pub used: Used,
    pub output_bytes: u64,
}

/// A run that has ended.
pub struct Completed {
    pub measured: Measured,
    /// The files to collect, by path.
    pub files: Vec<(String, File)>,
}

/// A runner. It exits when this is dropped.
pub struct Runner<'a> {
    socket: UnixStream,
    cpu_millis: u64,
    groups: &'a Parents,
    cancelled: &'a CancellationToken,
}

impl<'a> Runner<'a> {
    pub(super) fn connect(
        socket: UnixStream,
        setup: &Setup,
        groups: &'a Parents,
        cancelled: &'a CancellationToken,
    ) -> io::Result<Self> {
        set_timeouts(&socket)?;
        send(&socket, setup, &[])?;
        response::<()>(&socket)?;
        Ok(Self { socket, cpu_millis: setup.cpu_millis, groups, cancelled })
    }

    fn request(&self, action: Action, groups: &RunGroups, files: &[OwnedFd]) -> io::Result<UnixStream> {
        let (socket, theirs) = UnixStream::pair()?;
        set_timeouts(&socket)?;
        let members = groups.members.iter().map(AsFd::as_fd);
        let all: Vec<_> =
            [theirs.as_fd()].into_iter().chain(members).chain(files.iter().map(AsFd::as_fd)).collect();
        send(&self.socket, &Request { groups: groups.members.len(), action }, &all)?;
        Ok(socket)
    }

    /// The file system must be full before their memory is, because its error names the limit.
    fn groups_for_files(&self) -> io::Result<RunGroups> {
        self.groups.create(&Limits { memory: 2 * FILES_BYTES, processes: 1, ..Limits::default() })
    }

    /// Performs [`Action::Save`] or [`Action::Restore`].
    pub fn transfer(&self, action: Action, archive: File) -> io::Result<()> {
        let groups = self.groups_for_files()?;
        let socket = self.request(action, &groups, &[archive.into()])?;
        response::<Report>(&socket).and_then(|_| until_closed(&socket)).map(drop)
    }

    pub(super) fn write(&self, files: impl Iterator<Item = io::Result<(NewFile, File)>>) -> io::Result<()> {
        let groups = self.groups_for_files()?;
        let socket = self.request(Action::Write, &groups, &[])?;
        for file in files {
            let (file, content) = file?;
            // The response says why.
            if send(&socket, &file, &[content.as_fd()]).is_err() {
                break;
            }
        }
        socket.shutdown(Shutdown::Write)?;
        response::<Report>(&socket).and_then(|_| until_closed(&socket)).map(drop)
    }

    /// Runs a command with `files` as its streams. It is killed once `stop` is cancelled. An error is not the command's fault.
    pub fn run(
        &self,
        run: &Run,
        files: Vec<OwnedFd>,
        Outputs { mut pipes, file }: Outputs<'_>,
        mut clock: Clock<'_>,
        stop: Option<&CancellationToken>,
    ) -> io::Result<Completed> {
        let limits = &run.limits;
        let groups = self.groups.create(&run.limits)?;
        // The command could reopen a pipe, and take the data that `poll` has announced.
        pipes.iter().try_for_each(|sink| rustix::io::ioctl_fionbio(&sink.pipe, true))?;
        let socket = self.request(Action::Run(run.clone().into()), &groups, &files)?;
        drop(files);
        let began = Instant::now();
        let mut checked = Instant::now();
        let counters = &groups.counters;
        let max_output = limits.output.unwrap_or(u64::MAX);
        let mut piped = 0;
        let mut written = 0;
        let mut report = Report::default();
        let mut lost_time = Duration::ZERO;
        let mut is_overdue = false;
        let mut was_thrashing = false;
        let outcome = loop {
            let sinks: &mut [Sink<'_>] = if piped > max_output { &mut [] } else { &mut pipes };
            if report.outcome.is_none() && wait(&socket, sinks)? {
                report = response(&socket)?;
                report.cpu_time = counters.cpu_time().unwrap_or(report.cpu_time);
                if !is_overdue {
                    lost_time = clock.lost(&report, self.cpu_millis);
                    is_overdue = report.wall_time > limits.wall_time + lost_time;
                }
            }
            let [to_stdout, to_stderr] = copy(sinks)?;
            let copied = to_stdout + to_stderr;
            piped += if limits.unlimited_stderr { to_stdout } else { copied };
            if let Some(file) = file {
                written = file.metadata()?.len().max(written);
            }
            if self.cancelled.is_cancelled() {
                return Err(io::Error::other("the job was cancelled"));
            } else if let Some(outcome) = report.outcome.take_if(|_| copied == 0) {
                break outcome;
            } else if began.elapsed() > limits.wall_time + lost_time + TIMEOUT {
                return Err(io::Error::other(format!(
                    "a run was still alive {TIMEOUT:?} after its time limit"
                )));
            }
            let mut is_out_of_time = is_overdue;
            if is_overdue || checked.elapsed() >= CHECK_INTERVAL {
                is_out_of_time |= limits.cpu_time.is_some() && counters.cpu_time() > limits.cpu_time;
                // Waiting for pages that its own limit has evicted earns a run no more time.
                if is_out_of_time || report.wall_time > limits.wall_time {
                    was_thrashing |= counters.is_thrashing(limits.memory);
                }
                checked = Instant::now();
            }
            if is_out_of_time
                || was_thrashing
                || piped + written > max_output
                || stop.is_some_and(CancellationToken::is_cancelled)
            {
                socket.shutdown(Shutdown::Write)?;
            }
        };
        if !is_overdue && report.wall_time > limits.longest_wall_time() {
            return Err(io::Error::other(format!(
                "the host is overloaded, and has delayed a run by {lost_time:.0?}; submit the job again"
            )));
        }
        let was_refused = report.has_huge_allocation && outcome != Outcome::Exited(0);
        // The page cache of the output file is not the program's memory.
        let own = |peak: u64| peak.saturating_sub(written).max(report.peak_memory.min(peak));
        let used = Used {
            cpu_time: Some(report.cpu_time),
            peak_memory_bytes: Some(counters.peak_memory_bytes().map_or(report.peak_memory, own)),
            ran_out_of_memory: was_refused
                || was_thrashing
                || self.was_killed(&groups)?.unwrap_or(report.peak_memory > limits.memory),
        };
        let wall_time = report.wall_time;
        let output_bytes = piped + written;
        let measured = Measured { outcome, wall_time, lost_time, used, output_bytes };
        Ok(Completed { measured, files: until_closed(&socket)? })
    }

    /// Whether the kernel has killed a process at the memory limit of the run or of its sandbox.
    fn was_killed(&self, run: &RunGroups) -> io::Result<Option<bool>> {
        let was_killed = run.counters.oom_kills().map(|kills| kills > 0);
        if was_killed == Some(true)
            && !run.counters.has_reached_memory_limit()
            && !self.groups.counters().has_reached_memory_limit()
        {
            return Err(io::Error::other("the host has run out of memory; submit the job again"));
        }
        Ok(was_killed)
    }
}

/// Waits briefly for output or a report. Returns whether a report has arrived.
fn wait(socket: &UnixStream, sinks: &[Sink<'_>]) -> io::Result<bool> {
    let sources = [socket.as_fd()].into_iter().chain(sinks.iter().map(|sink| sink.pipe.as_fd()));
    let mut sources: Vec<_> = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN)).collect();
    rustix::io::retry_on_intr(|| poll(&mut sources, Timespec::try_from(CHECK_INTERVAL).ok().as_ref()))?;
    Ok(!sources[0].revents().is_empty())
}

/// Reads once from each pipe, and returns the number of bytes from each.
fn copy(sinks: &mut [Sink<'_>]) -> io::Result<[u64; 2]> {
    let mut buffer = vec![0; 64 * 1024];
    let mut copied = [0; 2];
    for (Sink { pipe, destination }, copied) in sinks.iter_mut().zip(&mut copied) {
        match pipe.read(&mut buffer) {
            Ok(count) => {
                destination.write_all(&buffer[..count])?;
                *copied = count as u64;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(copied)
}

fn response<T: DeserializeOwned>(socket: &UnixStream) -> io::Result<T> {
    let received = receive::<Result<T, String>>(socket)?;
    received
        .ok_or_else(|| io::Error::other("the sandbox has ended, or has run out of memory"))?
        .message
        .map_err(io::Error::other)
}

/// Waits until nothing of a request is left, and returns the files that it has sent.
fn until_closed(socket: &UnixStream) -> io::Result<Vec<(String, File)>> {
    let mut collected = Vec::new();
    while let Some(mut received) = receive(socket)? {
        collected.extend(received.files.pop().map(|file| (received.message, file.into())));
    }
    Ok(collected)
}

fn set_timeouts(socket: &UnixStream) -> io::Result<()> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))
}
