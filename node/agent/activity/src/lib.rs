//! Keeps what was done in each sandbox, and the end of its log, beyond the sandbox's life
//! (`docs/develop/decisions/080-activity.md`).
//!
//! Internal to Sandkeeper: any release may change it. Programs use `sandkeeper-agent`.
//!
//! ```text
//! DATA/activity/<sandbox_id>.entries   its [`journal`]; .entries.1 is the part before the last rotation
//! DATA/activity/<sandbox_id>.log       the end of its last log here, with .times
//! DATA/activity/<sandbox_id>.secrets   what must be left out of both ([`secrets`])
//! DATA/activity/<sandbox_id>.deleted   when both were deleted in its last generation
//! ```
//! Whoever relays a task, the agent or the shim of tasks, describes it in a [`Recording`].

#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only sibling crates use what is not re-exported"
)]

mod background;
#[cfg(test)]
mod golden;
mod journal;
mod output;
mod recording;
mod secrets;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::logs::{self, Reader, Tail, Wanted};
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_async::blocking;
use sandkeeper_proto::v1::{self, ActivityKind, ActivityStatus};
use sandkeeper_redaction::{Redactor, SEARCH_MARGIN, TextKind};
use tokio::time::sleep;

pub use self::background::follow;
use self::journal::Journal;
pub use self::journal::flush;
pub use self::recording::Recorder;
pub use self::recording::Recording;
use self::secrets::Secrets;
use sandkeeper_agent_runtimes::runtime::{Resources, Runtime, Tasks};
use sandkeeper_agent_settings::AgentConfig;

/// The directory of all activity, in the agent's data directory.
const DIRECTORY: &str = "activity";
/// How much of a log is kept.
const LOG_BYTES: u64 = 64 << 10;
/// The disk budget for the activity of removed sandboxes. File sizes are rounded up to [`UNIT_BYTES`], which bounds the
/// number of files.
const RETAINED_BYTES: u64 = 1 << 30;
/// The minimum of that budget, even on a full disk, so that a sandbox cannot erase recent activity by filling it.
const MIN_RETAINED_BYTES: u64 = 16 << 20;
const UNIT_BYTES: u64 = 16 << 10;
/// The bounds of the time between two sweeps.
const MIN_SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// The activity of an agent's sandboxes.
#[derive(Clone, Debug)]
pub struct Activity {
    dir: PathBuf,
    retention: Duration,
    secrets: Secrets,
}

impl Activity {
    /// `None`: the agent records nothing.
    pub fn new(config: &AgentConfig, runtime: &dyn Resources) -> Option<Self> {
        let is_on = runtime.guards().is_some() && !config.activity_retention.is_zero();
        is_on.then(|| Self {
            dir: config.data_dir.join(DIRECTORY),
            retention: config.activity_retention,
            secrets: Secrets::default(),
        })
    }

    /// Like [`Self::new`]. It creates the directory, or deletes it if the agent records nothing.
    pub async fn open(config: &AgentConfig, runtime: &Arc<dyn Runtime>) -> Option<Self> {
        runtime.guards()?;
        let activity = Self::new(config, &**runtime);
        let opened = activity.clone();
        let dir = config.data_dir.join(DIRECTORY);
        let is_here = is_here(runtime);
        let prepared = blocking(move || match opened {
            Some(activity) => files::create_private_directory(&dir).map(|()| activity.load_secrets(&is_here)),
            None => files::remove(&dir),
        });
        if let Err(fault) = prepared.await {
            tracing::warn!(%fault, "cannot prepare the directory for activity");
        }
        activity
    }

    /// Blocks.
    fn load_secrets(&self, is_here: &dyn Fn(&str) -> bool) {
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if let Some((sandbox_id, secrets::EXTENSION)) = name.to_string_lossy().split_once('.')
                && is_here(sandbox_id)
                && let Err(error) = self.secrets.load(sandbox_id, &entry.path())
            {
                tracing::warn!(sandbox_id, error = %error.kind(), "cannot read the secrets that a log must lose");
            }
        }
    }

    fn path(&self, sandbox_id: &str, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", sandbox_id.replace(['/', '.'], "_")))
    }

    fn journal(&self, sandbox_id: &str) -> Journal {
        Journal(self.path(sandbox_id, "entries"))
    }

    /// Learns the secrets of a new generation. Await the result before it starts.
    pub fn begin(&self, spec: &SandboxSpec) -> impl Future<Output = ()> + use<> {
        let content = spec.records_activity().then(|| self.secrets.begin(spec)).flatten();
        let path = self.path(&spec.sandbox_id, secrets::EXTENSION);
        let journal = self.journal(&spec.sandbox_id);
        let has_work = content.is_some() || spec.generation > 1;
        let prepare = move || {
            content.map_or(Ok(()), |content| Secrets::store(&path, &content))?;
            journal.begin_generation()
        };
        async move {
            if has_work && let Err(fault) = blocking(prepare).await {
                tracing::warn!(%fault, "cannot prepare a sandbox's activity");
            }
        }
    }

    /// The recorder of a task, with which a control node has sent these secrets. `None`: nothing is recorded.
    pub fn recorder(&self, spec: &SandboxSpec, secrets: Redactor) -> Option<Recorder> {
        spec.records_activity().then(|| {
            self.secrets.update(&spec.sandbox_id, secrets);
            Recorder::new(self.journal(&spec.sandbox_id), &self.secrets.redactor(&spec.sandbox_id))
        })
    }

    /// Forgets the secrets of a sandbox that has left this agent.
    pub fn forget(&self, sandbox_id: &str) {
        self.secrets.forget(sandbox_id);
    }

    /// Awaits `removal` of a sandbox's generation, and keeps what that deletes. Its retention begins. With
    /// `is_saved`, its processes continue in a later generation.
    pub async fn retain(
        &self,
        runtime: &dyn Tasks,
        sandbox_id: &str,
        is_saved: bool,
        removal: impl Future<Output = ()>,
    ) {
        // This is the last chance to learn the exits that only the supervisor knows.
        drop(Box::pin(self.read(runtime, sandbox_id, Vec::new())).await);
        let log = runtime.log(sandbox_id);
        let clock = runtime.log_clock(sandbox_id);
        let journal = self.journal(sandbox_id);
        let redactor = self.secrets.redactor(sandbox_id);
        let opened = blocking(move || {
            // A sweep must not take it for expired in the meantime.
            journal.touch();
            let Ok(log) = log else { return Ok(None) };
            // Without this, the last output would get an earlier time.
            let _ = clock.map(|clock| clock.check(&log));
            Tail::open(&log)
        });
        let tail = opened.await;
        removal.await;
        let refusals = refusals(runtime, sandbox_id, &redactor).await;
        self.forget(sandbox_id);
        let activity = self.clone();
        let id = sandbox_id.to_owned();
        let kept = blocking(move || {
            let journal = activity.journal(&id);
            files::remove(&activity.path(&id, secrets::EXTENSION)).map_err(|fault| fault.source)?;
            refusals.iter().try_for_each(|entry| journal.append(entry))?;
            journal.end_generation(is_saved)?;
            tail?.map_or(Ok(()), |tail| activity.keep_log(&id, tail, &redactor))
        });
        if let Err(error) = kept.await {
            tracing::warn!(sandbox_id, %error, "cannot keep the end of a sandbox's log");
        }
    }

    /// Keeps nothing of a generation whose activity was deleted. Blocks.
    fn keep_log(&self, sandbox_id: &str, tail: Tail, redactor: &Redactor) -> io::Result<()> {
        let is_deleted = || self.journal(sandbox_id).deletion_time().is_some();
        if !is_deleted() {
            let mask = |bytes: &mut [u8]| redactor.mask(bytes, TextKind::Output);
            tail.copy_to(&self.path(sandbox_id, "log"), LOG_BYTES, SEARCH_MARGIN as u64, mask)?;
        }
        // A deletion may have passed the copy.
        if is_deleted() { self.delete_log(sandbox_id).map_err(|fault| fault.source) } else { Ok(()) }
    }

    /// Deletes a sandbox's entries and the kept end of its log. Its running tasks add nothing.
    pub async fn delete(&self, sandbox_id: &str) -> Result<(), FileFault> {
        let activity = self.clone();
        let id = sandbox_id.to_owned();
        blocking(move || {
            activity.journal(&id).delete()?;
            activity.delete_log(&id)?;
            files::sync_dir(&activity.dir)
        })
        .await
    }

    /// Blocks.
    fn delete_log(&self, sandbox_id: &str) -> Result<(), FileFault> {
        let log = self.path(sandbox_id, "log");
        files::remove(&log).and_then(|()| files::remove(&logs::times(&log)))
    }

    /// The newest entries of a sandbox.
    pub async fn entries(
        &self,
        runtime: &dyn Tasks,
        sandbox_id: &str,
        limit: usize,
    ) -> io::Result<v1::GetActivityResponse> {
        let refusals = refusals(runtime, sandbox_id, &self.secrets.redactor(sandbox_id)).await;
        let mut all = self.read(runtime, sandbox_id, refusals).await?;
        let excess = all.entries.len().saturating_sub(limit);
        all.entries.drain(..excess);
        all.truncated |= excess > 0;
        Ok(all)
    }

    /// The journal's entries and `more`, with the exits that it has missed.
    async fn read(
        &self,
        runtime: &dyn Tasks,
        sandbox_id: &str,
        more: Vec<v1::ActivityEntry>,
    ) -> io::Result<v1::GetActivityResponse> {
        let read = |more| {
            let journal = self.journal(sandbox_id);
            blocking(move || journal.read(more))
        };
        let all = read(more.clone()).await?;
        if background::catch_up(runtime, sandbox_id, &self.journal(sandbox_id), &all.entries).await {
            return read(more).await;
        }
        Ok(all)
    }

    /// The kept end of a sandbox's log.
    pub async fn log(&self, sandbox_id: &str, wanted: Wanted) -> io::Result<Vec<u8>> {
        let path = self.path(sandbox_id, "log");
        blocking(move || {
            let mut reader = Reader::open(&path, None, wanted)?.ok_or(io::ErrorKind::NotFound)?;
            let mut log = Vec::new();
            while let part @ [_, ..] = &reader.read()?[..] {
                log.extend_from_slice(part);
            }
            Ok(log)
        })
        .await
    }

    /// Deletes what has expired, again and again.
    pub async fn keep_sweeping(self, runtime: Arc<dyn Runtime>) {
        loop {
            self.shrink(&runtime, RETAINED_BYTES).await;
            sleep(self.retention.clamp(MIN_SWEEP_INTERVAL, MAX_SWEEP_INTERVAL)).await;
        }
    }

    /// Ever smaller sizes for [`Self::shrink`], when the disk is short of space.
    pub fn reduced_sizes() -> impl Iterator<Item = u64> {
        (1..u64::BITS)
            .map(|halvings| RETAINED_BYTES >> halvings)
            .take_while(|bytes| *bytes >= MIN_RETAINED_BYTES)
    }

    /// Deletes the oldest activity of sandboxes that are gone, until it takes at most `bytes`.
    pub async fn shrink(&self, runtime: &Arc<dyn Runtime>, bytes: u64) {
        let activity = self.clone();
        let is_here = is_here(runtime);
        if let Err(error) = blocking(move || activity.sweep(&is_here, bytes)).await {
            tracing::warn!(%error, "cannot delete old activity");
        }
    }

    /// Of the sandboxes that are gone, it keeps the newest within the retention and within `bytes`. Blocks.
    fn sweep(&self, is_here: &dyn Fn(&str) -> bool, bytes: u64) -> io::Result<()> {
        let mut gone = BTreeMap::<String, Retained>::new();
        for entry in fs::read_dir(&self.dir)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let (id, extension) = name.split_once('.').unwrap_or((&name, ""));
            if extension.starts_with(secrets::EXTENSION) {
                // A crash or a failed start has left it.
                if !self.secrets.contains(id) {
                    files::remove(&entry.path()).map_err(|fault| fault.source)?;
                }
            } else if !is_here(id)
                && let Ok(found) = entry.metadata()
            {
                let retained = gone.entry(id.to_owned()).or_default();
                retained.changed = found.modified().ok().max(retained.changed);
                retained.size += found.len().next_multiple_of(UNIT_BYTES);
                retained.paths.push(entry.path());
            }
        }
        let mut gone = gone.into_values().collect::<Vec<_>>();
        let mut used = 0;
        gone.sort_unstable();
        for Retained { changed, size, paths } in gone.into_iter().rev() {
            used += size;
            if used > bytes || changed.and_then(|time| time.elapsed().ok()) > Some(self.retention) {
                paths.iter().try_for_each(|path| files::remove(path)).map_err(|fault| fault.source)?;
            }
        }
        Ok(())
    }
}

/// The files of a sandbox that is gone. Older ones sort first.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Retained {
    /// When the newest of them was changed.
    changed: Option<SystemTime>,
    size: u64,
    paths: Vec<PathBuf>,
}

/// Tells whether a sandbox is on this agent. That blocks.
fn is_here(runtime: &Arc<dyn Runtime>) -> impl Fn(&str) -> bool + use<> {
    let runtime = Arc::clone(runtime);
    move |id| runtime.guards().is_some_and(|guards| guards.path(id).exists())
}

/// What the egress proxy has refused to the sandbox's current generation.
async fn refusals(runtime: &dyn Tasks, sandbox_id: &str, redactor: &Redactor) -> Vec<v1::ActivityEntry> {
    let Some(networks) = runtime.networks() else { return Vec::new() };
    let describe = |v1::EgressLogEntry { time, protocol, host, port, reason, count, .. }| v1::ActivityEntry {
        id: format!(
            "{:x}",
            BuildHasherDefault::<DefaultHasher>::new().hash_one((protocol, &host, port, &reason))
        ),
        kind: ActivityKind::Connection.into(),
        status: ActivityStatus::Failed.into(),
        start_time: time,
        subject: redactor.redact(&if port == 0 { host } else { format!("{host}:{port}") }, TextKind::Message),
        error: match (count, redactor.redact(&reason, TextKind::Message)) {
            (2.., reason) => format!("refused {count} times: {reason}"),
            (_, reason) => format!("refused: {reason}"),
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
        let activity = Activity {
            dir: dir.path().into(),
            retention: Duration::from_hours(3),
            secrets: Secrets::default(),
        };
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
