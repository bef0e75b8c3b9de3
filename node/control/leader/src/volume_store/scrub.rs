//! The leader's background check of the store. Each run checks that all objects of checkpoints exist, and reads some
//! of them and some blobs.

use std::time::{Duration, SystemTime};

use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{Actor, BlobState, REPAIRS_SINCE, State};
use sandkeeper_store::Progress;
use tokio::time::{Instant, sleep};
use tracing::{debug, error};

use super::{Failure, Inspector, StoreTasks};

/// The longest delay before a new leader's first run, and before a run that a failure or new damage calls for.
const FIRST_RUN: Duration = Duration::from_secs(60);
/// How often the task looks for newly recorded damage. Other checkpoints may share the object, so a run follows.
const POLL: Duration = Duration::from_secs(2);

/// The packs that a run reads. Each pack is due once in a period, at a time that follows from its random number, so a
/// new leader continues where the old one was.
#[derive(Clone, Copy, Debug)]
struct Share {
    from: Duration,
    length: Duration,
    period: Duration,
}

impl Share {
    fn contains(self, pack: u64) -> bool {
        let period = self.period.as_millis();
        period > 0
            && (u128::from(pack) + period - self.from.as_millis() % period) % period < self.length.as_millis()
    }
}

fn is_checkable(state: &State) -> bool {
    state.cluster_version() >= REPAIRS_SINCE
        && state.unconfirmed_restore().is_none()
        && (state.referenced_checkpoints().next().is_some() || state.blobs().next().is_some())
        && !planted(Bug::StoreNotChecked)
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

impl StoreTasks {
    /// Runs until it is dropped.
    pub(super) async fn scrub_periodically(&self) {
        let replica = self.raft.replica();
        let metrics = &self.metrics.volumes;
        let interval = self.config.volume_gc_interval;
        let period = self.config.volume_scrub_period;
        let mut known = metrics.damage_found.get();
        let mut earliest = Instant::now();
        let mut from = unix_time().saturating_sub(interval);
        let mut due = Instant::now() + interval.min(FIRST_RUN);
        loop {
            while Instant::now() < if metrics.damage_found.get() == known { due } else { due.min(earliest) } {
                sleep(POLL.min(due - Instant::now())).await;
            }
            known = metrics.damage_found.get();
            let now = unix_time();
            let mut delay = interval;
            if !replica.look(|view| is_checkable(&view.state)) {
                from = now;
            } else if let Err(error) =
                self.scrub(Share { from, length: now.saturating_sub(from), period }).await
            {
                metrics.verify_errors.inc();
                error!(%error, "cannot check the volume store for damage; the next run tries again");
                delay = interval.min(FIRST_RUN);
            } else {
                metrics.verify_runs.inc();
                from = now;
            }
            due = Instant::now() + delay;
            earliest = Instant::now() + FIRST_RUN;
        }
    }

    async fn scrub(&self, share: Share) -> Result<(), Failure> {
        let progress = Progress::default();
        let reads = move |pack| share.contains(pack);
        let mut inspector =
            Inspector::open(&self.raft, &self.commands, Some(Actor::Leader), reads, &progress).await?;
        let state = self.raft.replica().state().without_requests();
        inspector.list(&state).await?;
        let ids: Vec<_> = state.references().map(|found| found.id).collect();
        let blobs: Vec<_> = state
            .blobs()
            .filter(|(_, blob)| {
                blob.state != BlobState::Damaged && share.contains(blob.object.as_u64_pair().0)
            })
            .map(|(namespace, blob)| (namespace.clone(), blob))
            .collect();
        drop(state);
        for (namespace, blob) in blobs {
            inspector.inspect_blob(&namespace, blob.digest, true).await?;
        }
        for id in &ids {
            // Agents are repairing recorded damage, and checking it would read all of its data.
            if self
                .raft
                .replica()
                .look(|view| view.state.reference(id).is_some_and(|found| found.damage.is_none()))
            {
                inspector.inspect(*id).await?;
            }
        }
        debug!(checkpoints = ids.len(), read_bytes = progress.done(), "checked the volume store");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_runs_read_each_pack_once_in_a_period() {
        let period = Duration::from_secs(100);
        let mut from = Duration::from_secs(1_700_000_093);
        let mut runs = Vec::new();
        for seconds in [10, 1, 59, 30] {
            let length = Duration::from_secs(seconds);
            runs.push(Share { from, length, period });
            from += length;
        }
        for pack in (0..1000).map(|n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15)) {
            assert_eq!(runs.iter().filter(|run| run.contains(pack)).count(), 1, "{pack}");
            assert!(!Share { period: Duration::ZERO, ..runs[0] }.contains(pack));
        }
    }
}
