//! The leader's scheduled backups to an object store.
//!
//! The store is the only record of the schedule: a backup is due one interval after the newest one in the store. A
//! change of leader therefore neither skips a backup nor adds one.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sandkeeper_async::{Backoff, try_blocking};
use sandkeeper_control_api::api::Api;
use sandkeeper_control_consensus::clock::{Clocks, LeaderClock};
use sandkeeper_control_consensus::config::BackupSchedule;
use sandkeeper_control_consensus::metrics::Metrics;
use sandkeeper_control_consensus::raft::snapshots::SnapshotHeader;
use sandkeeper_control_consensus::raft::{RaftNode, while_leading};
use sandkeeper_control_log::storage::describe;
use sandkeeper_statemachine::Term;
use sandkeeper_store::{BackupId, BackupStore};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use uuid::Uuid;

/// How long the linearizable read before a backup may take.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// How long the snapshot may take. It may have to wait for an earlier one.
const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(15);
/// The delay after a failure doubles from the first of these to the second, but never exceeds the interval.
const FIRST_RETRY: Duration = Duration::from_secs(5);
const LONGEST_RETRY: Duration = Duration::from_mins(5);

type Failure = Box<dyn Error + Send + Sync>;

/// Takes backups while this node leads.
pub struct ScheduledBackups {
    pub schedule: BackupSchedule,
    pub raft: RaftNode,
    pub api: Api,
    pub clocks: Clocks,
    pub metrics: Arc<Metrics>,
}

impl ScheduledBackups {
    /// Runs until `stop`. The end of a term cancels a backup in progress.
    pub async fn run(self, stop: CancellationToken) {
        self.metrics.backups.interval.set(self.schedule.interval.as_secs_f64());
        let store = OnceCell::new();
        while_leading(self.raft.leadership(), &stop, |term| self.lead(term, &store)).await;
    }

    async fn lead(&self, term: Term, store: &OnceCell<BackupStore>) {
        let replica = self.raft.replica();
        // This fails only if the node stops.
        drop(replica.subscribe().wait_for(|view| view.state.cluster().is_some()).await);
        let created = replica.look(|view| Some((view.state.cluster()?.id, view.state.last_time())));
        let Some((cluster, last_time)) = created else { return };
        let clock = self.clocks.of(term, last_time);
        clock.agreed().await;
        let mut backoff = Backoff::new(FIRST_RETRY, LONGEST_RETRY);
        loop {
            let Err(failure) = self.next_backup(store, cluster, &clock).await else {
                backoff.reset();
                continue;
            };
            let delay = backoff.advance().min(self.schedule.interval);
            self.metrics.backups.failures.inc();
            error!(error = describe(&*failure), retry_in = ?delay, "a scheduled backup failed");
            sleep(delay).await;
        }
    }

    /// Waits until a backup is due, takes it, and deletes the oldest ones.
    async fn next_backup(
        &self,
        store: &OnceCell<BackupStore>,
        cluster: Uuid,
        clock: &LeaderClock,
    ) -> Result<(), Failure> {
        let BackupSchedule { store: url, interval, keep, .. } = &self.schedule;
        // A directory is created only once, so that a share that is unmounted later causes an error.
        let open = || async {
            let store = BackupStore::open(url).await?;
            store.create().await.map(|()| store)
        };
        let store = store.get_or_try_init(open).await?;
        let backups = store.list(cluster).await?;
        // A backup with a date in the future must not hold up the schedule.
        let now = time_of(clock);
        let newest = backups.iter().map(|(id, _)| id.time).rfind(|time| *time <= now);
        if let Some(newest) = newest {
            self.metrics.backups.succeeded_at(newest);
            sleep(interval.saturating_sub(now.duration_since(newest).unwrap_or_default())).await;
        }

        let time = time_of(clock);
        self.raft.read_index(Instant::now() + READ_DEADLINE).await?;
        let taken = self.api.snapshot(Instant::now() + SNAPSHOT_DEADLINE).await;
        taken.map_err(|status| format!("cannot take a snapshot: {}", status.message()))?;
        let file = self.raft.newest_snapshot().ok_or("the snapshot is missing")?;
        // A damaged file must not displace sound backups.
        let file = try_blocking(move || file.verify().map(|()| file)).await??;
        let id = BackupId { time, revision: SnapshotHeader::read(&file)?.revision, cluster };
        store.upload(id, file.path()).await?;
        self.metrics.backups.succeeded_at(time);
        info!(url = id.url(url), bytes = file.length(), "stored a scheduled backup");
        let pruned = store.prune(id, *keep).await;
        pruned.map_err(|error| format!("the backup is stored, but older ones were not deleted: {error}"))?;
        Ok(())
    }
}

/// The time that the voters agree on.
fn time_of(clock: &LeaderClock) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(u64::try_from(clock.now().0).unwrap_or(0))
}
