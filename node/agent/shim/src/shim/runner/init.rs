//! Process 1 of a run. The command can neither signal nor trace it, so its report is trusted.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::time::TimeValLike as _;
use nix::unistd::Pid;
use procfs::process::all_processes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::WaitOptions;
use sandkeeper_agent_base::boottime::BootTime;

use super::command::{self, Started};
use super::filter::RunFilter;
use super::protocol::{Action, FILES_BYTES, Limits, Report, Setup};
use super::{files, root};
use crate::shim::children::next_ended;
use crate::shim::socket::send;
use crate::shim::{Outcome, StageError};

/// How often the processes of a run without control groups are measured.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The most processes that are reaped between two checks of the limits.
const REAPED_AT_ONCE: usize = 64;

/// Performs an action, and reports its success on `socket`.
pub(super) fn run(
    setup: &Setup,
    filter: &RunFilter,
    action: &Action,
    socket: &UnixStream,
    groups: &[File],
    streams: Vec<OwnedFd>,
) -> Result<(), StageError> {
    let respond = |report: Report| {
        send(socket, &Ok::<_, String>(report), &[]).map_err(StageError::of("cannot respond"))
    };
    let enter = |keeps_files, memory| {
        unshare(CloneFlags::CLONE_NEWNS).map_err(StageError::of("cannot create a mount namespace"))?;
        root::enter(setup, keeps_files, memory).map_err(StageError::of("cannot mount the root file system"))
    };
    let Action::Run(run) = action else {
        enter(true, FILES_BYTES)?;
        command::join(groups).map_err(StageError::of("cannot join the control groups"))?;
        files::write_all(setup, socket)?;
        return respond(Outcome::Exited(0).into());
    };
    enter(run.keeps_files, run.limits.memory)?;
    isolate(setup).map_err(StageError::of("cannot create namespaces"))?;
    let started = command::start(setup, filter, run, groups, streams)
        .map_err(StageError::of("cannot confine the command"))?;
    respond(
        attend(started, &run.limits, socket, groups.is_empty())
            .map_err(StageError::of("cannot wait for the command"))?,
    )?;
    files::collect(setup, &run.collect, socket).map_err(StageError::of("cannot collect files"))
}

fn isolate(setup: &Setup) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWIPC)?;
    if setup.is_offline {
        unshare(CloneFlags::CLONE_NEWNET)?;
        sandkeeper_ioctls::enable_loopback()?;
    }
    Ok(())
}

/// Waits until the command exits, exceeds a limit or is cancelled. Then kills and reaps all processes.
fn attend(started: Started, limits: &Limits, socket: &UnixStream, samples: bool) -> io::Result<Report> {
    let exits = SignalFd::with_flags(&Signal::SIGCHLD.into(), SfdFlags::SFD_NONBLOCK)?;
    let elapsed = || Duration::from_nanos(BootTime::now().0.saturating_sub(started.at.0));
    let mut report = Report::from(Outcome::Signalled(Signal::SIGKILL as i32));
    loop {
        exits.read_signal()?;
        let reaping = std::iter::from_fn(|| next_ended(WaitOptions::NOHANG).ok().flatten());
        let reaped: Vec<_> = reaping.take(REAPED_AT_ONCE).collect();
        if let Some((_, outcome)) = reaped.iter().find(|(pid, _)| *pid == started.pid) {
            report.outcome = started.failure.map_or_else(|| outcome.clone(), Outcome::Failed);
            break;
        }
        let Some(left) = limits.wall_time.checked_sub(elapsed()) else { break };
        if samples && !sample(&mut report, limits)? {
            break;
        }
        let pause = match (reaped.len(), samples) {
            (REAPED_AT_ONCE, _) => Duration::ZERO,
            (_, true) => left.min(SAMPLE_INTERVAL),
            (_, false) => left,
        };
        let mut sources = [PollFd::new(socket, PollFlags::IN), PollFd::new(&exits, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut sources, Timespec::try_from(pause).ok().as_ref()))?;
        if !sources[0].revents().is_empty() {
            break;
        }
    }
    report.wall_time = elapsed();
    // This reaches only the namespace of this run, and fails if that has no other process.
    let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
    while next_ended(WaitOptions::empty()).is_ok() {}
    add_usage(&mut report, Duration::ZERO, 0)?;
    Ok(report)
}

/// Measures the living processes. Returns whether they are within the limits.
fn sample(report: &mut Report, limits: &Limits) -> io::Result<bool> {
    let (mut ticks, mut pages, mut threads) = (0, 0, 0);
    let others = all_processes().map_err(io::Error::other)?.flatten().filter(|process| process.pid != 1);
    for stat in others.filter_map(|process| process.stat().ok()) {
        ticks += stat.utime + stat.stime + (stat.cutime + stat.cstime) as u64;
        pages += stat.rss;
        threads += stat.num_threads as u64;
    }
    add_usage(
        report,
        Duration::from_millis(ticks * 1_000 / procfs::ticks_per_second()),
        pages * procfs::page_size(),
    )?;
    Ok(threads <= limits.processes
        && report.peak_memory <= limits.memory
        && limits.cpu_time.is_none_or(|limit| report.cpu_time <= limit))
}

/// Combines the usage of the living processes with that of the reaped ones.
fn add_usage(report: &mut Report, cpu_time: Duration, memory: u64) -> io::Result<()> {
    let reaped = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let micros = (reaped.user_time() + reaped.system_time()).num_microseconds();
    report.cpu_time = report.cpu_time.max(cpu_time + Duration::from_micros(micros as u64));
    report.peak_memory = report.peak_memory.max(memory).max(reaped.max_rss() as u64 * 1_024);
    Ok(())
}
