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
/// How long [`suspend`] waits for threads that may be reading a missing file.
const READER_TIMEOUT: Duration = Duration::from_secs(1);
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

/// How far [`suspend`] has got. In both cases no program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspension {
    Frozen,
    /// Some threads are waiting in a system call. Each finishes it, which may change a file, and freezes then.
    Waiting,
}

/// Like [`freeze`], but does not wait for the files of an image that is loaded on demand. Their readers cannot be frozen.
pub fn suspend(spec: &ShimSpec, shim: ShimProcess) -> io::Result<Suspension> {
    let on_demand = spec.container.as_ref().and_then(|container| container.on_demand.as_ref());
    let may_lack_files = on_demand.is_some_and(|source| source.socket.is_some());
    let Some(freezer) = Freezer::among(&spec.groups).filter(|_| may_lack_files) else {
        return freeze(spec, shim).map(|()| Suspension::Frozen);
    };
    freezer.freeze()?;
    let begun = Instant::now();
    wait_until(|| {
        Ok(freezer.is_frozen()? || (begun.elapsed() > READER_TIMEOUT && !freezer.has_running_thread()?))
    })?;
    Ok(if freezer.is_frozen()? { Suspension::Frozen } else { Suspension::Waiting })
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
