//! Freezes and thaws the processes of a sandbox. The agent does both, and shims and guards only thaw. All calls block.

mod cgroup;
mod signals;

use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use sandkeeper_async::Backoff;

pub use self::cgroup::Freezer;
use super::files::{SandboxDir, ShimProcess, ShimSpec};

/// How long a freeze may take. A process that waits for a device cannot be frozen until the wait ends.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first and the longest pause between two checks of a freeze in progress.
const FIRST_PAUSE: Duration = Duration::from_micros(200);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Freezes a process sandbox: with its control group if it has a freezer, and otherwise with SIGSTOP. After an error,
/// some processes may be frozen.
pub fn freeze(spec: &ShimSpec, shim: ShimProcess) -> io::Result<()> {
    if let Some(freezer) = Freezer::among(&spec.groups) {
        freezer.freeze()?;
        return wait_until(|| freezer.is_frozen());
    }
    let mut stopper = signals::Stopper::default();
    wait_until(|| Ok(stopper.advance(signals::sandbox_members(spec, shim)?)))
}

/// Thaws a process sandbox. Does nothing if it is not frozen.
pub fn thaw(dir: &SandboxDir, spec: &ShimSpec, shim: ShimProcess) -> io::Result<()> {
    super::seal::remove(spec)?;
    match Freezer::among(&spec.groups) {
        Some(freezer) => freezer.thaw(),
        None if dir.is_marked_frozen() => {
            signals::sandbox_members(spec, shim).map(|members| signals::continue_all(&members))
        }
        None => Ok(()),
    }
}

/// Sends SIGSTOP or SIGCONT to the processes in a control group.
pub fn set_stopped(group: &Path, stopped: bool) -> io::Result<()> {
    if !stopped {
        return signals::group_members(group).map(|members| signals::continue_all(&members));
    }
    let mut stopper = signals::Stopper::default();
    wait_until(|| Ok(stopper.advance(signals::group_members(group)?)))
}

fn wait_until(mut is_frozen: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let begun = Instant::now();
    let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    while !is_frozen()? {
        if begun.elapsed() > FREEZE_TIMEOUT {
            let reason = format!("some processes are still running after {FREEZE_TIMEOUT:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
        }
        sleep(backoff.advance());
    }
    Ok(())
}
