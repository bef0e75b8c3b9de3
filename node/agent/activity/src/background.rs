//! Records the end of detached processes that no caller waits for.
//!
//! The connection that has started a process is kept, and yields its exit and its last output. Where that connection is lost
//! or exceeds a limit, the supervisor's list of processes still yields the exit.

use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_agent_runtimes::runtime::Tasks;
use sandkeeper_agent_runtimes::runtime::supervisor::Outputs;
use sandkeeper_agent_shim::SandboxDir;
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, ActivityStatus};
use sandkeeper_vocabulary::nanos::SECOND;
use tokio::time::{Instant, timeout};

use super::journal::Journal;
use super::recording::{Recording, exit_of};

/// How many connections this process keeps in all, and for one sandbox.
const MAX_FOLLOWED: usize = 1024;
const MAX_FOLLOWED_IN_SANDBOX: usize = 64;
/// How much output of one process is read in a period. Reading uses CPU time that no limit of the sandbox covers.
const PERIOD_BYTES: usize = 16 << 20;
const PERIOD: Duration = Duration::from_mins(1);
/// A message counts as at least this many bytes.
const MIN_MESSAGE_BYTES: usize = 256;
/// How long a supervisor may take to list its processes.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// More processes than a supervisor lists.
const MAX_LISTED: usize = 4096;
/// Process ids repeat in each generation, so the start times must match within this many nanoseconds too.
const START_TOLERANCE: u64 = 15 * SECOND.unsigned_abs();

/// The journal of each process that is followed.
static FOLLOWED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// A place in [`FOLLOWED`].
struct Place(PathBuf);

impl Place {
    fn take(journal: &Journal) -> Option<Self> {
        let mut followed = FOLLOWED.lock();
        let in_sandbox = followed.iter().filter(|path| **path == journal.0).count();
        if followed.len() >= MAX_FOLLOWED || in_sandbox >= MAX_FOLLOWED_IN_SANDBOX {
            return None;
        }
        followed.push(journal.0.clone());
        Some(Self(journal.0.clone()))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut followed = FOLLOWED.lock();
        if let Some(index) = followed.iter().position(|path| *path == self.0) {
            followed.swap_remove(index);
        }
    }
}

/// Completes a recording whose caller has gone. For a detached process, that happens in the background, and ends with the
/// process, its sandbox or this program.
pub fn follow(mut recording: Recording, outputs: Outputs) {
    if recording.is_detached()
        && let Some(place) = Place::take(recording.journal())
    {
        recording.record_detachment();
        tokio::spawn(read_to_exit(recording, outputs, place));
    }
}

async fn read_to_exit(mut recording: Recording, mut outputs: Outputs, _place: Place) {
    let mut period_start = Instant::now();
    let mut bytes = 0;
    while bytes <= PERIOD_BYTES
        && let Ok(output) = outputs.next().await
    {
        if period_start.elapsed() >= PERIOD {
            period_start = Instant::now();
            bytes = 0;
        }
        let size = if let Output::Stdout(data) | Output::Stderr(data) = &output { data.len() } else { 0 };
        bytes += size.max(MIN_MESSAGE_BYTES);
        recording.observe(&output);
        if matches!(output, Output::Exited(_)) {
            return;
        }
    }
}

/// Records the exits that the supervisor lists for the detached ones of `entries`, and returns whether there were any. This
/// does not count as use of the sandbox.
pub(super) async fn catch_up(
    runtime: &dyn Tasks,
    sandbox_id: &str,
    journal: &Journal,
    entries: &[v1::ActivityEntry],
) -> bool {
    let detached: Vec<_> =
        entries.iter().filter(|entry| entry.status() == ActivityStatus::Detached).collect();
    if detached.is_empty() {
        return false;
    }
    let Ok(Some(processes)) = timeout(LIST_TIMEOUT, Box::pin(list(runtime, sandbox_id))).await else {
        return false;
    };
    let exit = |entry: &&v1::ActivityEntry| {
        let process = processes.iter().find(|process| process.process_id == entry.process_id)?;
        exit_of(process).filter(|_| process.start_time.abs_diff(entry.start_time) <= START_TOLERANCE)
    };
    let exits: Vec<_> = detached.iter().filter_map(exit).collect();
    let journal = journal.clone();
    if exits.is_empty() {
        return false;
    }
    blocking(move || exits.iter().try_for_each(|exit| journal.append(exit))).await.is_ok()
}

/// `None`: the sandbox does not run.
async fn list(runtime: &dyn Tasks, sandbox_id: &str) -> Option<Vec<v1::Process>> {
    let dir = SandboxDir::new(runtime.guards()?.path(sandbox_id));
    if blocking(move || dir.is_marked_frozen()).await {
        return None;
    }
    let task =
        v1::ExecTask { task: Some(Task::ListProcesses(v1::ListProcessesTask {})), ..Default::default() };
    let mut task = runtime.connect(sandbox_id).await.ok()??.start(&task).await.ok()?;
    let mut processes = Vec::new();
    while processes.len() < MAX_LISTED
        && let Output::Result(result) = task.outputs.next().await.ok()?
    {
        // Only numbers are kept, because the sandbox chooses the size of the texts.
        let numbers = |process| v1::Process { command: Vec::new(), name: String::new(), ..process };
        processes.extend(result.processes.into_iter().map(numbers));
    }
    Some(processes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_sandbox_cannot_take_all_places() {
        let busy = Journal("busy".into());
        let mut places: Vec<_> = std::iter::from_fn(|| Place::take(&busy)).collect();
        assert_eq!(places.len(), MAX_FOLLOWED_IN_SANDBOX);
        assert!(Place::take(&Journal("other".into())).is_some());
        places.pop();
        assert!(Place::take(&busy).is_some());
    }
}
