//! Keeps what was done in each sandbox, and the end of its log, beyond the sandbox's life
//! (`docs/develop/decisions/080-activity.md`).
//!
//! ```text
//! DATA/activity/<sandbox_id>.entries   its [`journal`]; .entries.1 is the part before the last rotation
//! DATA/activity/<sandbox_id>.log       the end of its last log here, with .times
//! ```
//! Whoever relays a task, the agent or the shim of tasks, describes it in a [`Recording`]. For the code interpreter's port,
//! [`Cells`] does that.

mod cells;
#[cfg(test)]
mod golden;
mod http;
mod journal;
mod recording;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use sandkeeper_agent_base::files;
use sandkeeper_agent_base::logs::{Reader, Tail, Wanted};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::{self, ActivityKind, ActivityStatus};
use tokio::time::sleep;

pub(crate) use self::cells::Cells;
pub use self::journal::Journal;
pub(crate) use self::journal::flush;
pub(crate) use self::recording::Recording;
use crate::config::AgentConfig;
use crate::runtime::Runtime;

/// The capability of an agent that records activity.
pub const FEATURE: &str = "activity";
/// How much of a log is kept.
const LOG_BYTES: u64 = 64 << 10;
/// What all sandboxes that are gone may take. A file counts in units, which bounds the number of files.
const RETAINED_BYTES: u64 = 1 << 30;
/// What they keep even when the disk is full, so that a sandbox cannot erase recent activity by filling it.
const MIN_RETAINED_BYTES: u64 = 16 << 20;
const UNIT_BYTES: u64 = 16 << 10;
/// The bounds of the time between two sweeps.
const SWEEP_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));

/// The activity of an agent's sandboxes.
#[derive(Clone, Debug)]
pub struct Activity {
    dir: PathBuf,
    retention: Duration,
}

impl Activity {
    /// `None`: the agent records nothing.
    pub fn of(config: &AgentConfig, runtime: &impl Runtime) -> Option<Self> {
        let is_on = runtime.guards().is_some() && !config.activity_retention.is_zero();
        is_on.then(|| Self { dir: config.data_dir.join(FEATURE), retention: config.activity_retention })
    }

    /// Like [`Self::of`]. It creates the directory, or deletes it if the agent records nothing.
    pub async fn open(config: &AgentConfig, runtime: &impl Runtime) -> Option<Self> {
        runtime.guards()?;
        let (activity, dir) = (Self::of(config, runtime), config.data_dir.join(FEATURE));
        let prepare = if activity.is_some() { files::create_private_directory } else { files::remove };
        if let Err(fault) = blocking(move || prepare(&dir)).await {
            tracing::warn!(%fault, "cannot prepare the directory for activity");
        }
        activity
    }

    fn path(&self, sandbox_id: &str, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", sandbox_id.replace(['/', '.'], "_")))
    }

    pub fn journal(&self, sandbox_id: &str) -> Journal {
        Journal(self.path(sandbox_id, "entries"))
    }

    /// Awaits `removal` of a sandbox's generation, and keeps what that deletes. Its retention begins.
    pub async fn retain(&self, runtime: &impl Runtime, sandbox_id: &str, removal: impl Future<Output = ()>) {
        let (log, clock, journal) =
            (runtime.log(sandbox_id), runtime.log_clock(sandbox_id), self.journal(sandbox_id));
        let opened = blocking(move || {
            // A sweep must not take it for expired in the meantime.
            journal.touch();
            let Ok(log) = log else { return Ok(None) };
            // Without this, the last output would get an earlier time.
            let _ = clock.map(|clock| clock.look(&log));
            Tail::open(&log)
        });
        let tail = opened.await;
        removal.await;
        let refusals = refusals(runtime, sandbox_id).await;
        let (journal, target) = (self.journal(sandbox_id), self.path(sandbox_id, "log"));
        let kept = blocking(move || {
            refusals.iter().try_for_each(|entry| journal.append(entry))?;
            journal.end_generation()?;
            tail?.map_or(Ok(()), |tail| tail.copy_to(&target, LOG_BYTES))
        });
        if let Err(error) = kept.await {
            tracing::warn!(sandbox_id, %error, "cannot keep the end of a sandbox's log");
        }
    }

    /// The newest entries of a sandbox.
    pub(crate) async fn entries(
        &self,
        runtime: &impl Runtime,
        sandbox_id: &str,
        limit: usize,
    ) -> io::Result<v1::GetActivityResponse> {
        let journal = self.journal(sandbox_id);
        let refusals = refusals(runtime, sandbox_id).await;
        blocking(move || {
            let (mut entries, was_rotated) = journal.read(refusals)?;
            let dropped = entries.drain(..entries.len().saturating_sub(limit)).count();
            Ok(v1::GetActivityResponse {
                entries,
                truncated: was_rotated || dropped > 0,
                ..Default::default()
            })
        })
        .await
    }

    /// The kept end of a sandbox's log.
    pub(crate) async fn log(&self, sandbox_id: &str, wanted: Wanted) -> io::Result<Vec<u8>> {
        let path = self.path(sandbox_id, "log");
        blocking(move || {
            let (mut reader, mut log) =
                (Reader::open(&path, None, wanted)?.ok_or(io::ErrorKind::NotFound)?, Vec::new());
            while let part @ [_, ..] = &reader.read()?[..] {
                log.extend_from_slice(part);
            }
            Ok(log)
        })
        .await
    }

    /// Deletes what has expired, again and again.
    pub async fn keep_sweeping<R: Runtime>(self, runtime: Arc<R>) {
        loop {
            self.shrink(&runtime, RETAINED_BYTES).await;
            sleep(self.retention.clamp(SWEEP_INTERVAL.0, SWEEP_INTERVAL.1)).await;
        }
    }

    /// Ever smaller sizes for [`Self::shrink`], when the disk is short of space.
    pub fn reduced_sizes() -> impl Iterator<Item = u64> {
        (1..u64::BITS)
            .map(|halvings| RETAINED_BYTES >> halvings)
            .take_while(|bytes| *bytes >= MIN_RETAINED_BYTES)
    }

    /// Deletes the oldest activity of sandboxes that are gone, until it takes at most `bytes`.
    pub async fn shrink<R: Runtime>(&self, runtime: &Arc<R>, bytes: u64) {
        let activity = self.clone();
        let runtime = Arc::clone(runtime);
        let is_here = move |id: &str| runtime.guards().is_some_and(|guards| guards.path(id).exists());
        if let Err(error) = blocking(move || activity.sweep(&is_here, bytes)).await {
            tracing::warn!(%error, "cannot delete old activity");
        }
    }

    /// Of the sandboxes that are gone, it keeps the newest within the retention and within `bytes`. Blocks.
    fn sweep(&self, is_here: &dyn Fn(&str) -> bool, bytes: u64) -> io::Result<()> {
        let mut gone = BTreeMap::<String, (Option<SystemTime>, u64, Vec<PathBuf>)>::new();
        for entry in fs::read_dir(&self.dir)?.flatten() {
            let id = entry.file_name().to_string_lossy().split('.').next().unwrap_or_default().to_owned();
            if !is_here(&id)
                && let Ok(found) = entry.metadata()
            {
                let (changed, size, paths) = gone.entry(id).or_default();
                (*changed, *size) =
                    (found.modified().ok().max(*changed), *size + found.len().next_multiple_of(UNIT_BYTES));
                paths.push(entry.path());
            }
        }
        let (mut gone, mut used) = (gone.into_values().collect::<Vec<_>>(), 0);
        gone.sort_unstable();
        for (changed, size, paths) in gone.into_iter().rev() {
            used += size;
            if used > bytes || changed.and_then(|time| time.elapsed().ok()) > Some(self.retention) {
                paths.iter().try_for_each(|path| files::remove(path)).map_err(|fault| fault.source)?;
            }
        }
        Ok(())
    }
}

/// What the egress proxy has refused to the sandbox's current generation.
async fn refusals(runtime: &impl Runtime, sandbox_id: &str) -> Vec<v1::ActivityEntry> {
    let Some(networks) = runtime.networks() else { return Vec::new() };
    let describe = |v1::EgressLogEntry { time, protocol, host, port, reason, count, .. }| v1::ActivityEntry {
        id: format!(
            "{:x}",
            BuildHasherDefault::<DefaultHasher>::new().hash_one((protocol, &host, port, &reason))
        ),
        kind: ActivityKind::Connection.into(),
        status: ActivityStatus::Failed.into(),
        start_time: time,
        subject: if port == 0 { host } else { format!("{host}:{port}") },
        error: if count > 1 {
            format!("refused {count} times: {reason}")
        } else {
            format!("refused: {reason}")
        },
        ..Default::default()
    };
    let all = Box::pin(networks.egress_log(sandbox_id)).await.entries.into_iter();
    all.filter(|entry| entry.outcome() == v1::EgressOutcome::Refused).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_keeps_present_sandboxes_and_the_newest_others() {
        let dir = tempfile::tempdir().unwrap();
        let activity = Activity { dir: dir.path().into(), retention: Duration::from_hours(3) };
        let files =
            [("here.entries", 9), ("new.entries.1", 9), ("new.log", 1), ("older.log", 2), ("expired.log", 4)];
        for (name, hours) in files {
            let file = fs::File::create(dir.path().join(name)).unwrap();
            file.set_len(1)
                .and_then(|()| file.set_modified(SystemTime::now() - Duration::from_hours(hours)))
                .unwrap();
        }
        for (units, kept) in [(9, [true, true, true, true, false]), (2, [true, true, true, false, false])] {
            activity.sweep(&|id| id == "here", units * UNIT_BYTES).unwrap();
            assert_eq!(files.map(|(name, _)| dir.path().join(name).exists()), kept);
        }
    }
}
