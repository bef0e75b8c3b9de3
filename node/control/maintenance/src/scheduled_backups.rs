//! The leader's scheduled backups to an object store.
//!
//! A backup is due one interval after the newest one in the store. A change of leader therefore neither skips a backup
//! nor adds one. One is also due while the newest lacks a revocation, which its restore would undo.
//! The results are replicated only so that every node can report them.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use sandkeeper_async::{Backoff, try_blocking};
use sandkeeper_control_api::services::Api;
use sandkeeper_control_consensus::clock::{Clocks, LeaderClock};
use sandkeeper_control_consensus::raft::snapshots::SnapshotHeader;
use sandkeeper_control_consensus::raft::{RaftNode, while_leading};
use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_leader::commands::Commands;
use sandkeeper_control_log::storage::describe;
use sandkeeper_control_metrics::Metrics;
use sandkeeper_control_settings::BackupSchedule;
use sandkeeper_statemachine::{
    Actor, BACKUPS_SINCE, BackupChange, BackupSettings, Command, Request, Revision, StoredBackup, Term,
    Timestamp,
};
use sandkeeper_store::{BackupId, BackupStore};
use sandkeeper_system::unix_time;
use sandkeeper_vocabulary::nanos::SECOND;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info};
use uuid::Uuid;

/// How long the linearizable read before a backup may take, and the recording of its result.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// How long the snapshot may take. It may have to wait for an earlier one.
const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(15);
/// The delay after a failure doubles from the first of these to the second, but never exceeds the interval.
const FIRST_RETRY: Duration = Duration::from_secs(5);
const LONGEST_RETRY: Duration = Duration::from_mins(5);

/// How long a backup waits after a revocation, because several often come together.
const REVOCATION_DELAY: Duration = Duration::from_secs(2);
/// Backups for revocations take at most this share of the time, which matters with a large state.
const REVOCATION_SHARE: u32 = 10;

type BoxError = Box<dyn Error + Send + Sync>;

/// Takes backups while this node leads.
pub struct ScheduledBackups {
    /// This node's own schedule, which replaces the cluster's.
    pub own: Option<BackupSchedule>,
    pub raft: RaftNode,
    pub api: Api,
    pub commands: Commands,
    pub clocks: Clocks,
    pub metrics: Arc<Metrics>,
}

/// One schedule, for as long as it applies.
struct Run {
    schedule: BackupSchedule,
    store: OnceCell<BackupStore>,
    /// Whether the cluster's version has a record of the results.
    records: bool,
    /// How long the latest backup took.
    duration: Mutex<Duration>,
}

impl ScheduledBackups {
    /// Runs until `stop`. The end of a term, or a new schedule, cancels a backup in progress.
    pub async fn run(self, stop: CancellationToken) {
        let has_record = |view: &View| view.state.cluster_version() >= BACKUPS_SINCE;
        let mut views = self.raft.replica().subscribe();
        loop {
            let view = self.raft.replica().view();
            let settings = view.state.active_backup_settings().cloned();
            let records = has_record(&view);
            drop(view);
            let schedule = self.own.clone().or_else(|| schedule_of(settings.as_ref()?));
            let interval = schedule.as_ref().map_or(0.0, |schedule| schedule.interval.as_secs_f64());
            self.metrics.backups.interval.set(interval);
            let run = schedule.map(|schedule| Run {
                schedule,
                store: OnceCell::new(),
                records,
                duration: Mutex::default(),
            });
            let working = async {
                match &run {
                    Some(run) => {
                        while_leading(self.raft.leadership(), &stop, |term| self.lead(term, run)).await
                    }
                    None => stop.cancelled().await,
                }
            };
            let differs = |view: &View| {
                view.state.active_backup_settings() != settings.as_ref() || has_record(view) != records
            };
            let changed = async { views.wait_for(|view| differs(view)).await.is_ok() };
            tokio::select! {
                biased;
                () = working => return,
                true = changed => {}
            }
        }
    }

    async fn lead(&self, term: Term, run: &Run) {
        let replica = self.raft.replica();
        // This fails only if the node stops.
        drop(replica.subscribe().wait_for(|view| view.state.cluster().is_some()).await);
        let created = replica.look(|view| Some((view.state.cluster()?.id, view.state.last_time())));
        let Some((cluster, last_time)) = created else { return };
        let clock = self.clocks.of(term, last_time);
        clock.agreed().await;
        let mut backoff = Backoff::new(FIRST_RETRY, LONGEST_RETRY);
        loop {
            let Err(failure) = self.next_backup(term, run, cluster, &clock).await else {
                backoff.reset();
                continue;
            };
            let delay = backoff.advance().min(run.schedule.interval);
            let reason = describe(&*failure);
            error!(error = reason, retry_in = ?delay, "a scheduled backup failed");
            self.record(term, run, BackupChange::Failed(format!("on {}, {reason}", self.node_name()))).await;
            self.metrics.backups.failures.inc();
            sleep(delay).await;
        }
    }

    fn node_name(&self) -> String {
        self.raft.local().member.name.clone()
    }

    /// A backup does not depend on its record, so a failure is only logged.
    async fn record(&self, term: Term, run: &Run, change: BackupChange) {
        let request = Request { actor: Actor::Leader, id: None, command: Command::Backup(Box::new(change)) };
        if run.records
            && let Err(error) =
                self.commands.submit_in_term(term, request, Instant::now() + READ_DEADLINE).await
        {
            debug!(%error, "cannot record the state of the backups");
        }
    }

    /// The real time that the voters agree on.
    fn time_of(&self, clock: &LeaderClock) -> SystemTime {
        let now = self.raft.replica().look(|view| view.state.timeline().real_time(clock.now()));
        unix_time::from_nanos(now.0)
    }

    /// Returns soon after the state has a revocation that is later than `revision`.
    async fn revocation_after(&self, revision: Revision, run: &Run) {
        let mut views = self.raft.replica().subscribe();
        if views.wait_for(|view| view.state.last_revocation() > revision).await.is_err() {
            // The node is stopping.
            return std::future::pending().await;
        }
        let pause = *run.duration.lock() * REVOCATION_SHARE;
        sleep(REVOCATION_DELAY.max(pause)).await;
    }

    /// Waits until a backup is due, takes it, and deletes the oldest ones.
    async fn next_backup(
        &self,
        term: Term,
        run: &Run,
        cluster: Uuid,
        clock: &LeaderClock,
    ) -> Result<(), BoxError> {
        let BackupSchedule { store: url, interval, keep, .. } = &run.schedule;
        // A directory is created only once, so that a share that is unmounted later causes an error.
        let open = || async {
            let store = BackupStore::open(url).await?;
            store.create().await.map(|()| store)
        };
        let store = run.store.get_or_try_init(open).await?;
        let local_to = store.is_on_local_disk().await?.then(|| self.node_name());
        // The name of a backup has whole seconds.
        let stored = |time: SystemTime| {
            let seconds = unix_time::since_epoch(time).as_secs().cast_signed();
            let time = Timestamp(seconds * SECOND);
            let time = self.raft.replica().look(|view| view.state.timeline().cluster_time(time));
            BackupChange::Stored(StoredBackup::new(time, local_to.clone()))
        };
        let backups = store.list(cluster).await?;
        // A backup with a date in the future must not hold up the schedule.
        let now = self.time_of(clock);
        let earlier: Vec<_> = backups.iter().map(|(id, _)| *id).filter(|id| id.time <= now).collect();
        if let Some(newest) = earlier.last() {
            self.metrics.backups.succeeded_at(newest.time);
            let wait = interval.saturating_sub(now.duration_since(newest.time).unwrap_or_default());
            if !wait.is_zero() {
                self.record(term, run, stored(newest.time)).await;
                // Either ends the wait.
                _ = timeout(wait, self.revocation_after(newest.revision, run)).await;
            }
        }

        let began = Instant::now();
        self.api.escrow_for_backup(Actor::Leader, began + READ_DEADLINE).await;
        if let Some(credentials) = self.raft.security().credentials() {
            self.record(term, run, BackupChange::Root(credentials.ca_fingerprint())).await;
        }
        let time = self.time_of(clock);
        self.raft.read_index(Instant::now() + READ_DEADLINE).await?;
        let taken = self.api.snapshot(Instant::now() + SNAPSHOT_DEADLINE).await;
        taken.map_err(|status| format!("cannot take a snapshot: {}", status.message()))?;
        let file = self.raft.newest_snapshot().ok_or("the snapshot is missing")?;
        // A damaged file must not displace sound backups.
        let file = try_blocking(move || file.verify().map(|()| file)).await??;
        let id = BackupId { time, revision: SnapshotHeader::read(&file)?.revision, cluster };
        store.upload(id, file.path()).await?;
        self.record(term, run, stored(time)).await;
        self.metrics.backups.succeeded_at(time);
        info!(url = id.url(url), bytes = file.length(), "stored a scheduled backup");
        *run.duration.lock() = began.elapsed();
        let pruned = async {
            if let Some(superseded) = superseded(&earlier, id, *interval) {
                store.delete(superseded).await?;
            }
            store.prune(id, *keep).await
        };
        let pruned = pruned.await;
        pruned.map_err(|error| format!("the backup is stored, but older ones were not deleted: {error}"))?;
        Ok(())
    }
}

/// The latest of the `earlier` backups, if it and `new` are both within one interval of the one before. Many revocations
/// would otherwise displace all older backups.
fn superseded(earlier: &[BackupId], new: BackupId, interval: Duration) -> Option<BackupId> {
    let [.., before, latest] = earlier else { return None };
    (new.time < before.time + interval && latest.revision < new.revision).then_some(*latest)
}

/// None if this release cannot use the store, which the node that accepted the settings could.
fn schedule_of(settings: &BackupSettings) -> Option<BackupSchedule> {
    let store =
        settings.store.parse().inspect_err(|error| error!(%error, "cannot use the cluster's backup store"));
    let mut schedule = BackupSchedule::new(store.ok()?);
    schedule.interval = Duration::from_nanos(settings.interval.unsigned_abs());
    schedule.keep = settings.keep as usize;
    Some(schedule)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_each_minute_leaves_about_one_backup_for_each_interval() {
        let mut kept = Vec::new();
        for minute in 0..600 {
            let new = BackupId {
                time: SystemTime::UNIX_EPOCH + Duration::from_mins(minute),
                revision: minute,
                cluster: Uuid::nil(),
            };
            let superseded = superseded(&kept, new, Duration::from_hours(1));
            kept.retain(|id| Some(*id) != superseded);
            kept.push(new);
        }
        assert_eq!(kept.len(), 12);
        assert_eq!((kept[0].revision, kept[11].revision), (0, 599));
    }
}
