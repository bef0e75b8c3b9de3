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
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::WaitOptions;
use sandkeeper_agent_base::boottime::BootTime;

use super::allocations::HugeAllocations;
use super::command::{self, Started};
use super::filter::RunFilter;
use super::protocol::{Action, FILES_BYTES, Limits, Report, Setup};
use super::sample::Sample;
use super::{files, root, saved};
use crate::forking::children::{outcome_of, reap_next};
use crate::forking::socket::send;
use crate::{Outcome, StageError};

/// How often the processes of a run without control groups are measured.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Other runs are sampled about this many times within their wall-clock limit, and at least at this interval.
const SAMPLES: u32 = 100;
const MAX_INTERVAL: Duration = Duration::from_millis(100);
/// The most processes that are reaped between two checks of the limits.
const REAPED_AT_ONCE: usize = 64;

/// Performs an action, and reports its success on `socket`.
pub(super) fn run(
    setup: &Setup,
    filter: &RunFilter,
    allocations: &HugeAllocations,
    action: &Action,
    socket: &UnixStream,
    groups: &[File],
    streams: Vec<OwnedFd>,
) -> Result<(), StageError> {
    let respond = |report: Report| {
        send(socket, &Ok::<_, String>(report), &[]).map_err(StageError::context("cannot respond"))
    };
    let enter = |keeps_files, memory| {
        unshare(CloneFlags::CLONE_NEWNS).map_err(StageError::context("cannot create a mount namespace"))?;
        root::enter(setup, keeps_files, memory)
            .map_err(StageError::context("cannot mount the root file system"))
    };
    let join = || command::join(groups).map_err(StageError::context("cannot join the control groups"));
    let run = match action {
        Action::Run(run) => run,
        Action::Write => {
            enter(true, FILES_BYTES)?;
            join()?;
            files::write_all(setup, socket)?;
            return respond(Report::default());
        }
        Action::Save => {
            saved::save(streams).map_err(StageError::context("cannot save the compiled program"))?;
            return respond(Report::default());
        }
        Action::Restore => {
            join()?;
            saved::restore(streams).map_err(StageError::context("cannot restore the compiled program"))?;
            return respond(Report::default());
        }
    };
    enter(run.keeps_files, run.limits.memory)?;
    if let Some(pass) = run.pass {
        files::prepare_feedback(setup, pass)
            .map_err(StageError::context("cannot create the feedback directory"))?;
    }
    isolate(setup).map_err(StageError::context("cannot create namespaces"))?;
    let started = command::start(setup, filter, run, groups, streams)
        .map_err(StageError::context("cannot confine the command"))?;
    let mut report =
        wait_for_exit(started, &run.limits, socket, allocations.listener.as_ref(), groups.is_empty())
            .map_err(StageError::context("cannot wait for the command"))?;
    // The kernel kills a program whose static arrays are too large while loading it, before any call of `mmap`.
    if report.outcome == Some(Outcome::Signalled(Signal::SIGSEGV as i32)) {
        let program = files::read(setup, &run.command[0]);
        report.has_huge_allocation |= program.and_then(|file| allocations.are_in(&file)).unwrap_or(false);
    }
    respond(report)?;
    files::collect(setup, &run.collect, socket).map_err(StageError::context("cannot collect files"))
}

fn isolate(setup: &Setup) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWIPC)?;
    if setup.is_offline {
        unshare(CloneFlags::CLONE_NEWNET)?;
        sandkeeper_ioctls::enable_loopback()?;
    }
    Ok(())
}

/// Sends interim reports until the command exits or is cancelled. Then kills and reaps all processes. With `enforces_limits`,
/// it also applies the limits that control groups otherwise would.
fn wait_for_exit(
    started: Started,
    limits: &Limits,
    socket: &UnixStream,
    allocations: Option<&OwnedFd>,
    enforces_limits: bool,
) -> io::Result<Report> {
    let exits = SignalFd::with_flags(&Signal::SIGCHLD.into(), SfdFlags::SFD_NONBLOCK)?;
    let elapsed = || Duration::from_nanos(BootTime::now().0.saturating_sub(started.at.0));
    let longest = if enforces_limits { SAMPLE_INTERVAL } else { MAX_INTERVAL };
    let interval = (limits.wall_time / SAMPLES).clamp(Duration::from_millis(1), longest);
    let mut report = Report::default();
    let mut last = Sample { is_active: true, ..Sample::default() };
    send(socket, &Ok::<_, String>(&report), &[])?;
    let mut due = interval;
    loop {
        exits.read_signal()?;
        let reaping = std::iter::from_fn(|| reap_next(WaitOptions::NOHANG).ok().flatten());
        let reaped: Vec<_> = reaping.take(REAPED_AT_ONCE).collect();
        if let Some(outcome) = outcome_of(&reaped, started.pid) {
            report.outcome = Some(started.failure.map_or(outcome, Outcome::Failed));
            break;
        }
        if elapsed() >= due {
            last = Sample::after(&last)?;
            advance(&mut report, elapsed(), &last);
            // The nanoseconds are as good as random, so a run cannot be awake just for the samples.
            due = report.wall_time + interval * (report.wall_time.subsec_nanos() % 199 + 1) / 100;
            add_usage(&mut report, last.cpu_time, last.memory)?;
            let exceeds = last.threads > limits.processes
                || report.peak_memory > limits.memory
                || limits.cpu_time.is_some_and(|limit| report.cpu_time > limit);
            if (enforces_limits && exceeds) || report.wall_time > limits.longest_wall_time() {
                break;
            }
            send(socket, &Ok::<_, String>(&report), &[])?;
        }
        // More children may have exited, so the next turn begins at once.
        let next = if reaped.len() == REAPED_AT_ONCE { Duration::ZERO } else { due };
        let pause = next.saturating_sub(elapsed());
        let mut sources = vec![PollFd::new(socket, PollFlags::IN), PollFd::new(&exits, PollFlags::IN)];
        sources.extend(allocations.map(|listener| PollFd::new(listener, PollFlags::IN)));
        rustix::io::retry_on_intr(|| poll(&mut sources, Timespec::try_from(pause).ok().as_ref()))?;
        // The agent cancels a run by shutting the socket down.
        if !sources[0].revents().is_empty() {
            break;
        }
        if let Some(listener) = allocations.filter(|_| sources[2].revents().contains(PollFlags::IN)) {
            report.has_huge_allocation |= sandkeeper_ioctls::seccomp::resume(listener).is_ok();
        }
    }
    advance(&mut report, elapsed(), &last);
    report.outcome.get_or_insert(Outcome::Signalled(Signal::SIGKILL as i32));
    // This reaches only the namespace of this run, and fails if that has no other process.
    let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
    while reap_next(WaitOptions::empty()).is_ok() {}
    add_usage(&mut report, Duration::ZERO, 0)?;
    Ok(report)
}

/// Attributes the time since the previous sample.
fn advance(report: &mut Report, now: Duration, sample: &Sample) {
    if sample.is_active {
        report.active_time += now.saturating_sub(report.wall_time);
    }
    report.wall_time = now;
}

/// Combines the usage of the living processes with that of the reaped ones.
fn add_usage(report: &mut Report, cpu_time: Duration, memory: u64) -> io::Result<()> {
    let reaped = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let micros = (reaped.user_time() + reaped.system_time()).num_microseconds();
    report.cpu_time = report.cpu_time.max(cpu_time + Duration::from_micros(micros as u64));
    report.peak_memory = report.peak_memory.max(memory).max(reaped.max_rss() as u64 * 1_024);
    Ok(())
}
