//! Processes of a sandbox whose shim was killed. The kernel kills a sandbox with its shim, unless it is a container.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_shim::freezer::Freezer;
use sandkeeper_agent_shim::{SandboxDir, ShimProcess, ShimSpec, kill_marked};
use sandkeeper_async::{Backoff, blocking};

use super::{RuntimeFault, Shims};

/// The initial and maximum polling intervals for killed processes.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(5);
const LONGEST_POLL_DELAY: Duration = Duration::from_secs(1);
/// A process that survives SIGKILL for this long is blocked on a device.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);

/// Kills them until none is left, or fails if some survive. May be called again.
pub(super) async fn kill_all(
    shims: &Arc<Shims>,
    sandbox_id: &str,
    dir: SandboxDir,
) -> Result<(), RuntimeFault> {
    let spec_path = dir.spec();
    let (spec, first) = blocking(move || (dir.read_spec(), dir.read_first_process().ok().flatten())).await;
    let spec = spec.map_err(FileFault::of("read", &spec_path))?;
    // Nothing survives a reboot, and process ids and groups may have been reused.
    let Some(spec) = spec.filter(|spec| spec.boot_id == shims.guards.boot_id).map(Arc::new) else {
        return Ok(());
    };
    let fault = |what: String| RuntimeFault::Processes { sandbox_id: sandbox_id.to_owned(), what };
    let begun = tokio::time::Instant::now();
    let mut backoff = Backoff::new(FIRST_POLL_DELAY, LONGEST_POLL_DELAY);
    loop {
        let scanned = Arc::clone(&spec);
        let left =
            blocking(move || kill_once(&scanned, first)).await.map_err(|error| fault(error.to_string()))?;
        if left == 0 {
            return Ok(());
        }
        if begun.elapsed() > DEADLINE {
            return Err(fault(format!("{left} processes are still alive {DEADLINE:?} after SIGKILL")));
        }
        // Each pass scans all processes of the host.
        tokio::time::sleep(backoff.advance()).await;
    }
}

/// Sends SIGKILL to each, and returns their number.
///
/// `first` is the first process of a container, which may have neither a control group nor a mark.
fn kill_once(spec: &ShimSpec, first: Option<ShimProcess>) -> io::Result<usize> {
    let mut found = 0;
    if let Some(first) = first.filter(ShimProcess::is_running) {
        first.signal(Signal::SIGKILL);
        found += 1;
    }
    for group in &spec.groups {
        found += group.kill()?;
    }
    Freezer::among(&spec.groups).map_or(Ok(()), |freezer| freezer.kill_and_thaw())?;
    // A container cannot leave its control groups.
    if spec.container.is_some() && !spec.groups.is_empty() {
        return Ok(found);
    }
    Ok(found + kill_marked(spec)?)
}
