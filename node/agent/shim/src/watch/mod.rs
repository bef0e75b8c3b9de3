//! The deadlines and signals that stop a sandbox, for every kind of guard.
//!
//! A *guard* here is any process that enforces them without the agent: a shim, or the guard of a containerd container.

pub(crate) mod thawing;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::signal::{SigEvent, SigSet, SigevNotify, Signal};
use nix::sys::time::TimeSpec;
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use procfs::process::Process;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::lease::{self, Acknowledged};
use sandkeeper_vocabulary::nanos::{DAY, SECOND};

use crate::files::VERSION;
use crate::{ExitRecord, Instructions, Outcome, SandboxDir, ShimProcess, StageError};

/// The reason of a sandbox that was stopped by SIGINT to its guard, which `sandkeeper-shutdown.service` sends.
pub const HOST_SHUT_DOWN: &str = "interrupted: the host was shut down";

/// The workload that a guard watches.
pub(super) trait Workload {
    /// Signals the whole workload to stop, or kills it. Does nothing if it has exited.
    fn signal(&self, signal: Signal);

    /// How it ended, if it has. Called after every signal.
    fn poll_exit(&mut self) -> Result<Option<Outcome>, StageError>;
}

/// How a workload has ended.
pub(super) struct WorkloadExit {
    pub(super) outcome: Outcome,
    pub(super) out_of_memory: bool,
}

/// The signals that a guard handles. All others stay blocked.
fn signals() -> SigSet {
    let mut set = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGALRM] {
        set.add(signal);
    }
    set
}

/// One sandbox's instructions, lease and shutdown state.
#[derive(Debug)]
pub struct Watch<'a> {
    dir: &'a SandboxDir,
    lease_file: &'a Path,
    boot_id: &'a str,
    instructions: Instructions,
    /// Set once the sandbox has been asked to end.
    kill_at: Option<BootTime>,
    /// The lease's kill time, which may have passed. A newer recorded acknowledgement can extend it.
    lease_until: Option<BootTime>,
    /// It was asked to stop because it expired.
    expired: bool,
    /// It was killed because its lease expired.
    lease_over: bool,
    /// It was asked to end because the host is shutting down.
    interrupted: bool,
}

impl<'a> Watch<'a> {
    /// Reads the directory's instructions and the current lease.
    pub(super) fn new(
        dir: &'a SandboxDir,
        lease_file: &'a Path,
        boot_id: &'a str,
    ) -> Result<Self, StageError> {
        let instructions = required(dir.read_instructions(), "instructions.json")?;
        Ok(Self::with_instructions(dir, lease_file, boot_id, instructions))
    }

    /// Starts from these instructions, and reads the current lease.
    pub fn with_instructions(
        dir: &'a SandboxDir,
        lease_file: &'a Path,
        boot_id: &'a str,
        instructions: Instructions,
    ) -> Self {
        let mut watch = Self {
            dir,
            lease_file,
            boot_id,
            instructions,
            kill_at: None,
            lease_until: None,
            expired: false,
            lease_over: false,
            interrupted: false,
        };
        watch.refresh_lease();
        watch
    }

    /// Whether the lease expired before the start. The agent may have been stopped since its own check.
    pub fn is_too_late(&self) -> bool {
        self.lease_until.is_some_and(|at| at <= BootTime::now())
    }

    /// Whether the workload was asked to end or was killed by this guard, which then explains a SIGKILL.
    pub(super) fn has_begun_stop(&self) -> bool {
        self.kill_at.is_some()
    }

    /// Whether the host is shutting down.
    pub(super) fn is_interrupted(&self) -> bool {
        self.interrupted
    }

    /// The record of a workload that has ended. An interrupted one gets no exit code: many exit with 0 on SIGTERM, and
    /// would then count as finished and not be recreated.
    pub fn exit_record(&self, outcome: Outcome, out_of_memory: bool) -> ExitRecord {
        let Self { expired, lease_over, interrupted, .. } = *self;
        let outcome = if interrupted { Outcome::Failed(HOST_SHUT_DOWN.to_owned()) } else { outcome };
        ExitRecord { expired, lease_over, out_of_memory, ..ExitRecord::now(outcome) }
    }

    /// Watches the workload until it ends.
    pub(super) fn wait_for_exit(&mut self, workload: &mut impl Workload) -> Result<Outcome, StageError> {
        let event = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGALRM, si_value: 0 });
        let mut timer = Timer::new(ClockId::CLOCK_BOOTTIME, event)
            .map_err(StageError::context("cannot create a timer"))?;
        self.arm(&mut timer)?;
        loop {
            // Check before the first wait too, because it may already have exited.
            if let Some(ended) = workload.poll_exit()? {
                return Ok(ended);
            }
            self.handle(wait_for_signal()?, &mut |signal| workload.signal(signal));
            self.arm(&mut timer)?;
        }
    }

    /// Handles a signal to the guard. `send` signals the workload.
    pub fn handle(&mut self, signal: Signal, send: &mut dyn FnMut(Signal)) {
        match signal {
            Signal::SIGTERM | Signal::SIGINT => {
                self.interrupted |= signal == Signal::SIGINT && !self.has_begun_stop();
                self.refresh_instructions();
                self.stop(send);
            }
            Signal::SIGHUP => self.refresh_instructions(),
            Signal::SIGALRM => self.enforce_deadlines(send),
            _ => {}
        }
    }

    /// When the guard needs its next SIGALRM.
    pub fn next_alarm(&self) -> Option<BootTime> {
        let expires_at = self.instructions.expires_at.filter(|_| self.kill_at.is_none());
        let lease_until = self.lease_until.filter(|_| !self.lease_over);
        [self.kill_at, expires_at, lease_until].into_iter().flatten().min()
    }

    fn enforce_deadlines(&mut self, send: &mut dyn FnMut(Signal)) {
        let now = BootTime::now();
        if self.kill_at.is_some_and(|at| at <= now) {
            self.kill(send);
        }
        if self.instructions.expires_at.is_some_and(|at| at <= now) {
            self.stop(send);
        }
        if self.lease_until.is_some_and(|at| at <= now) {
            self.refresh_lease();
            // No grace period: another agent may start the next generation a moment later.
            if self.lease_until.is_some_and(|at| at <= now) {
                self.lease_over = true;
                self.kill(send);
            }
        }
    }

    fn arm(&self, timer: &mut Timer) -> Result<(), StageError> {
        let Some(at) = self.next_alarm() else { return Ok(()) };
        // Zero would disarm the timer, and a past time fires at once. A century stands for never.
        let nanos = at.0.clamp(1, 100 * 365 * DAY.cast_unsigned()).cast_signed();
        let at = TimeSpec::new(nanos / SECOND, nanos % SECOND);
        timer
            .set(Expiration::OneShot(at), TimerSetTimeFlags::TFD_TIMER_ABSTIME)
            .map_err(StageError::context("cannot set the timer"))
    }

    fn refresh_instructions(&mut self) {
        // The agent replaces the file atomically, so an unreadable one is not its own. Keep the last instructions.
        match self.dir.read_instructions() {
            Ok(Some(instructions)) => {
                self.instructions = instructions;
                self.refresh_lease();
            }
            Ok(None) => {}
            Err(error) => {
                let _ = writeln!(
                    io::stderr(),
                    "cannot read the instructions; keeping the previous ones: {error}"
                );
            }
        }
    }

    /// Computes the lease's expiry from the agent's current record.
    fn refresh_lease(&mut self) {
        let Some(terms) = self.instructions.lease else {
            self.lease_until = None;
            return;
        };
        let acknowledged = lease::read(self.lease_file, self.boot_id).unwrap_or_else(|error| {
            // Without a record, assume that nothing was acknowledged.
            let _ = writeln!(io::stderr(), "cannot read the lease: {error}");
            Acknowledged::default()
        });
        self.lease_until = Some(acknowledged.end_of(terms, self.instructions.leased_since));
    }

    /// Asks the sandbox to stop. A later call can only shorten the grace period.
    fn stop(&mut self, send: &mut dyn FnMut(Signal)) {
        let now = BootTime::now();
        self.expired |= self.instructions.expires_at.is_some_and(|at| at <= now);
        let kill_at = now.after(self.instructions.grace);
        if self.kill_at.is_none() {
            send(Signal::SIGTERM);
        }
        self.kill_at = Some(self.kill_at.map_or(kill_at, |before| before.min(kill_at)));
        if self.instructions.grace.is_zero() {
            self.kill(send);
        }
    }

    fn kill(&mut self, send: &mut dyn FnMut(Signal)) {
        send(Signal::SIGKILL);
        // SIGKILL may take a moment, and repeating it is harmless.
        self.kill_at = Some(BootTime::now().after(std::time::Duration::from_secs(1)));
    }
}

/// Waits for the next signal that a guard handles. All of them must be blocked.
pub(super) fn wait_for_signal() -> Result<Signal, StageError> {
    signals().wait().map_err(StageError::context("cannot wait for signals"))
}

/// Unwraps a required record of a sandbox's directory.
pub(super) fn required<T>(read: io::Result<Option<T>>, name: &str) -> Result<T, StageError> {
    read.and_then(|record| record.ok_or_else(|| io::ErrorKind::NotFound.into()))
        .map_err(StageError::context(format!("cannot read {name}")))
}

/// The record by which the agent identifies this process.
pub(super) fn this_process() -> Result<ShimProcess, StageError> {
    let stat = Process::myself()
        .and_then(|process| process.stat())
        .map_err(|error| StageError::context("cannot read /proc/self/stat")(io::Error::other(error)))?;
    Ok(ShimProcess { version: VERSION, pid: stat.pid, start_ticks: stat.starttime, thaws: true })
}

/// Writes a line to the FIFO on standard input. Errors are ignored, because the agent may be gone.
pub(super) fn notify_agent(line: &str) {
    if let Ok(fd) = io::stdin().as_fd().try_clone_to_owned() {
        // One write, so that the agent never reads a partial line.
        let _ = File::from(fd).write_all(format!("{line}\n").as_bytes());
    }
}
