//! Ends the shim processes that containerd has lost track of.
//!
//! containerd starts a shim through a helper, which it kills if the call to create the task is cancelled: at the agent's
//! deadline on an overloaded host, or when the agent exits. A shim that the helper has already started keeps running,
//! and no call to containerd reaches it.
//!
//! Agents may share a containerd, and a shim has no labels. The agent therefore records each container of its own that
//! it removes, in `DATA/removed/<sandbox_id>`, and ends only shims that were started for that container before then.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use procfs::process::{Process, all_processes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_images::NAMESPACE;
use sandkeeper_async::blocking;
use sandkeeper_vocabulary::nanos::SECOND;

use super::{RuntimeFault, Shared};
use crate::runtime::shim_client;

/// The directory of the records, in the data directory.
pub(super) const DIRECTORY: &str = "removed";
/// How long a shim may take to exit by itself after its container was removed.
pub(super) const EXIT_TIME: Duration = Duration::from_secs(10);
/// The time between SIGTERM, on which a shim deletes its socket, and SIGKILL.
const GRACE: Duration = Duration::from_secs(2);
/// The most shims that one sweep ends. Each takes a file descriptor.
const MAX_SHIMS: usize = 256;

fn directory(shared: &Shared) -> PathBuf {
    shared.guards.data_dir.join(DIRECTORY)
}

/// Records that this agent is about to remove a container of its own. A full disk must not prevent the removal.
pub(super) async fn note_removal(shared: &Shared, sandbox_id: &str) {
    let path = directory(shared).join(sandbox_id);
    let record = format!("{} {}", shared.guards.boot_id, BootTime::now().0);
    if let Err(error) = blocking(move || fs::write(path, record)).await {
        tracing::warn!(sandbox_id, %error, "cannot record the removal of a container");
    }
}

/// Ends the shims of the containers that were removed at least `exit_time` ago. Returns their number.
pub(super) async fn sweep(shared: &Shared, exit_time: Duration) -> Result<usize, RuntimeFault> {
    let dir = directory(shared);
    let listed = dir.clone();
    let ids = blocking(move || shim_client::names(&listed)).await?;
    // The claims keep this agent from creating or removing these containers meanwhile.
    let claims: BTreeMap<_, _> = ids
        .iter()
        .filter_map(|id| Some((id.clone(), shared.guards.claims.try_claim_leftovers(id)?)))
        .collect();
    let claimed: Vec<_> = claims.keys().cloned().collect();
    let records = dir.clone();
    let boot_id = shared.guards.boot_id.clone();
    let address = shared.config.address.clone();
    let (mut done, shims) = blocking(move || {
        let read = claimed.into_iter().map(|id| (removal_time(&records.join(&id), &boot_id), id));
        let due: BTreeMap<_, _> =
            read.filter(|(at, _)| at.after(exit_time) <= BootTime::now()).map(|(at, id)| (id, at)).collect();
        find(&due, &address).map(|shims| (due, shims))
    })
    .await?;

    let mut ended = Vec::new();
    for LeakedShim { container_id: id, pid, start_ticks } in shims {
        // The next sweep checks that it is gone.
        done.remove(&id);
        // A new container with the same id, which may be another agent's, takes over the shim.
        if ended.len() < MAX_SHIMS
            && shared.container(&id).await?.is_none()
            && let Some(process) = blocking(move || terminate(pid, start_ticks)).await
        {
            tracing::warn!(sandbox_id = id, pid, "ending a containerd shim whose container is gone");
            ended.push(process);
        }
    }
    let count = ended.len();
    blocking(move || kill_after_grace(&ended)).await;
    blocking(move || done.keys().try_for_each(|id| files::remove(&dir.join(id)))).await?;
    Ok(count)
}

/// The time in a record. One that is damaged or from an earlier boot precedes every process.
fn removal_time(record: &Path, boot_id: &str) -> BootTime {
    let text = fs::read_to_string(record).unwrap_or_default();
    BootTime(text.strip_prefix(boot_id).and_then(|nanos| nanos.trim().parse().ok()).unwrap_or(0))
}

struct LeakedShim {
    container_id: String,
    pid: i32,
    /// Its start time, which tells it from a later process with its id.
    start_ticks: u64,
}

/// The childless shims that the containerd at `address` started before their containers were removed. Blocks.
fn find(removed: &BTreeMap<String, BootTime>, address: &Path) -> Result<Vec<LeakedShim>, FileFault> {
    if removed.is_empty() {
        return Ok(Vec::new());
    }
    let address = fs::canonicalize(address).map_err(FileFault::of("resolve", address))?;
    let processes = all_processes().map_err(std::io::Error::other);
    let mut shims = Vec::new();
    let mut parents = BTreeSet::new();
    for process in processes.map_err(FileFault::of("list", Path::new("/proc")))?.flatten() {
        let Ok(stat) = process.stat() else { continue };
        parents.insert(stat.ppid);
        if !stat.comm.starts_with("containerd-shim") {
            continue;
        }
        let arguments = process.cmdline().unwrap_or_default();
        let flag = |name: &str| arguments.iter().skip_while(|argument| *argument != name).nth(1);
        let nanos_per_tick = SECOND.unsigned_abs() / procfs::ticks_per_second();
        let started = BootTime(stat.starttime.saturating_mul(nanos_per_tick));
        if let Some(id) = flag("-id")
            && removed.get(id).is_some_and(|removed| started < *removed)
            && flag("-namespace").is_some_and(|namespace| namespace == NAMESPACE)
            && flag("-address").is_some_and(|path| fs::canonicalize(path).is_ok_and(|path| path == address))
        {
            shims.push(LeakedShim { container_id: id.clone(), pid: stat.pid, start_ticks: stat.starttime });
        }
    }
    // The shim of an adopted container may serve other containers too.
    shims.retain(|shim| !parents.contains(&shim.pid));
    Ok(shims)
}

/// Sends SIGTERM to a process, unless it has exited and its id may have been reused. Returns its pidfd. Blocks.
fn terminate(pid: i32, start_ticks: u64) -> Option<OwnedFd> {
    let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    let is_same = Process::new(pid).and_then(|found| found.stat()).ok()?.starttime == start_ticks;
    (is_same && pidfd_send_signal(&process, Signal::TERM).is_ok()).then_some(process)
}

/// Kills the processes that have not exited within [`GRACE`]. Blocks.
fn kill_after_grace(processes: &[OwnedFd]) {
    let deadline = Instant::now() + GRACE;
    for process in processes {
        let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
        let _ = poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&left));
        let _ = pidfd_send_signal(process, Signal::KILL);
    }
}
