//! Builds images. [`sandkeeper_builder`] interprets the Dockerfile, and this module is its host.
//!
//! A build's sandbox is an idle container without files, which owns the network, the control groups and the lease. Each
//! command runs in a further container that shares them ([`step`]).
//!
//! A step dies with its agent. The next agent runs the build again, and takes the finished steps from the cache. The
//! [`journal`] and the log, which are in the sandbox's directory, connect the runs.

mod disk;
mod download;
mod fetch;
mod hints;
mod host;
mod journal;
mod options;
mod step;
mod trust;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_images::Slots;
use sandkeeper_async::blocking;
use sandkeeper_builder::{Cache, Log};
use sandkeeper_proto::v1;
use sandkeeper_redaction::text::shorten;
use sandkeeper_volumes::disk_space::{Level, Space};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

pub(super) use self::disk::BuildDisk;
use self::host::{BuildHost, Run};
use self::journal::Journal;
use super::Containers;
use crate::runtime::JobError;
use crate::runtime::stats::Footprint;

/// The step cache and the files of running builds, in the agent's data directory.
const DIRECTORY: &str = "builds";
/// The limit of `BuildFailure.message`.
const MAX_MESSAGE: usize = 4_096;
/// A build fails at this many [`Journal::crashes`].
const MAX_CRASHES: u32 = 5;

/// Opens the step cache. Blocks.
pub(super) fn open_cache(data_dir: &Path) -> Result<Cache, FileFault> {
    let dir = data_dir.join(DIRECTORY);
    let opened = Space::of(data_dir).and_then(|space| Cache::open(&dir, space.cache_limit()));
    opened.map_err(FileFault::of("open", &dir))
}

/// Limits the running builds. Each takes memory of the agent, and one of its 512 threads for blocking work.
pub(super) fn slots() -> Slots {
    let share = std::thread::available_parallelism().map_or(1, usize::from).clamp(4, 32);
    Slots::new(2 * share, share)
}

/// Takes over what earlier runs have left in the directory of a build's sandbox. Blocks.
fn resume(dir: &Path, log: &Log) -> io::Result<Journal> {
    step::remove_all(dir)?;
    log.continue_in(&dir.join("build.log"))?;
    let journal = Journal::open(&dir.join("build.journal"))?;
    if journal.age.is_some() {
        log.note("the agent has restarted; resuming the build");
    }
    Ok(journal)
}

impl Containers {
    /// See [`crate::runtime::Tasks::build`].
    pub(in crate::runtime) async fn build(
        self: &Arc<Self>,
        sandbox: Arc<SandboxSpec>,
        task: v1::BuildTask,
        log: Log,
    ) -> Result<v1::BuildResult, JobError> {
        let store = self.images.for_builds().ok_or("the agent is not connected to a cluster")?;
        let guard = self.shims.guards.handle(&sandbox.sandbox_id).ok_or("the build's sandbox has ended")?;
        let cancelled = guard.liveness().ended.child_token();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let containers = Arc::clone(self);
        let dir = self.shims.guards.dir(&sandbox.sandbox_id);
        let continued = log.clone();
        let journal = blocking(move || resume(dir.path(), &continued)).await;
        let journal =
            journal.map_err(|error| format!("cannot open the build's files on its agent: {error}"))?;
        if journal.crashes >= MAX_CRASHES {
            return Err(format!(
                "the agent died {MAX_CRASHES} times at one step of this build; see the agent's log"
            )
            .into());
        }
        let left = Duration::from_millis(task.timeout_millis).saturating_sub(journal.age.unwrap_or_default());
        let deadline = Instant::now() + left;
        let mut turn = std::pin::pin!(self.build_slots.take("", &sandbox.namespace));
        let slot = if let Some(slot) = turn.as_mut().now_or_never() {
            slot
        } else {
            let log = log.clone();
            blocking(move || log.note("waiting for other builds on this agent")).await;
            timeout_at(deadline, turn)
                .await
                .map_err(|_| "the build timed out while it waited for other builds on its agent")?
        };
        // `turn` still borrows the original.
        let sandbox = Arc::clone(&sandbox);
        store.make_space().await;
        self.trim_build_cache().await;
        let (sender, result) = oneshot::channel();
        // A stopping agent waits for this task, which removes the step and its secrets.
        self.shims.guards.spawn(blocking(move || {
            let _slot = slot;
            let group = containers.shims.hierarchy.memory_groups(&sandbox.sandbox_id).pop();
            let disk = Arc::new(BuildDisk::new(task.max_disk_bytes, group));
            containers.build_disks.lock().insert(sandbox.sandbox_id.clone(), Arc::clone(&disk));
            let run = Run { journal: &journal, disk: &disk, cancelled, deadline };
            let host = BuildHost::new(&containers, store, &sandbox, &task, &log, run);
            journal.set_busy(true);
            let mut result =
                sandkeeper_builder::build(&task, &sandbox.namespace, &host, &containers.build_cache, &log);
            journal.set_busy(false);
            containers.build_disks.lock().remove(&sandbox.sandbox_id);
            if let Some(failure) = &mut result.failure {
                let lines: Vec<_> =
                    [failure.message.trim_end().to_owned()].into_iter().chain(host.hints()).collect();
                failure.message = shorten(&lines.join("\nhint: "), MAX_MESSAGE).into_owned();
            }
            drop(sender.send(result));
        }));
        result.await.map_err(|_| "the builder panicked; see the agent's log".into())
    }

    /// The directories of the build that runs in this sandbox.
    pub(in crate::runtime) fn build_directories(&self, sandbox_id: &str) -> Option<Vec<PathBuf>> {
        Some(self.build_disks.lock().get(sandbox_id)?.directories())
    }

    /// The disk limit of that build, which is 0 if it has none.
    pub(in crate::runtime) fn build_limit(&self, sandbox_id: &str) -> Option<Footprint> {
        Some(self.build_disks.lock().get(sandbox_id)?.limit())
    }

    /// Deletes void entries of the step cache, or all if the disk is short of space.
    pub(super) async fn trim_build_cache(&self) {
        let Some(store) = self.images.for_builds() else { return };
        let cache = Arc::clone(&self.build_cache);
        if let Err(error) =
            blocking(move || cache.shrink(store.check_level(Level::CachedSteps).map_or(0, |()| u64::MAX)))
                .await
        {
            tracing::warn!(%error, "cannot shrink the build cache");
        }
    }
}
