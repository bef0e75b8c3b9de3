//! The leader's background check of the store. Each run checks that all objects of checkpoints exist, and reads some
//! of them and some blobs.

use std::time::Duration;

use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_statemachine::{Actor, BlobState, REPAIRS_SINCE, State};
use sandkeeper_store::Progress;
use sandkeeper_system::unix_time;
use tokio::time::{Instant, sleep};
use tracing::{debug, error};

use super::{Failure, Inspector, StoreTasks};

/// The longest delay before a new leader's first run, and before a run that a failure or new damage calls for.
const FIRST_RUN: Duration = Duration::from_secs(60);
/// How often the task looks for newly recorded damage. Other checkpoints may share the object, so a run follows.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The packs that a run reads. Each pack is due once in a period, at a time that follows from its random number, so a
/// new leader continues where the old one was.
#[derive(Clone, Copy, Debug)]
struct DuePacks {
    /// The start of the time span whose packs are due, since the Unix epoch.
    from: Duration,
    length: Duration,
    period: Duration,
}

impl DuePacks {
    /// Whether the random number `pack`, as a time in milliseconds, is within the span, modulo the period.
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

impl StoreTasks {
    /// Runs until it is dropped.
    pub(super) async fn scrub_periodically(&self) {
        let replica = self.raft.replica();
        let metrics = &self.metrics.volumes;
        let interval = self.config.volume_gc_interval;
        let period = self.config.volume_scrub_period;
        let mut known_damage = metrics.damage_found.get();
        // New damage starts no run before this, so that a series of findings does not cause a series of runs.
        let mut earliest = Instant::now();
        let mut from = unix_time::now().saturating_sub(interval);
        let mut due = Instant::now() + interval.min(FIRST_RUN);
        loop {
            // New damage brings the next run forward, because other checkpoints may share the object.
            while Instant::now()
                < if metrics.damage_found.get() == known_damage { due } else { due.min(earliest) }
            {
                sleep(POLL_INTERVAL.min(due - Instant::now())).await;
            }
            known_damage = metrics.damage_found.get();
            let now = unix_time::now();
            let mut delay = interval;
            // A failed run leaves `from` as it is, so the next one reads its packs too.
            if !replica.look(|view| is_checkable(&view.state)) {
                from = now;
            } else if let Err(error) =
                self.scrub(DuePacks { from, length: now.saturating_sub(from), period }).await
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

    async fn scrub(&self, due_packs: DuePacks) -> Result<(), Failure> {
        let progress = Progress::default();
        let reads = move |pack| due_packs.contains(pack);
        let mut inspector =
            Inspector::open(&self.raft, &self.commands, Some(Actor::Leader), reads, &progress).await?;
        let state = self.raft.replica().state().without_requests();
        inspector.list(&state).await?;
        let ids: Vec<_> = state.references().map(|found| found.id).collect();
        let blobs: Vec<_> = state
            .blobs()
            .filter(|(_, blob)| {
                blob.state != BlobState::Damaged && due_packs.contains(blob.object.as_u64_pair().0)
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
            runs.push(DuePacks { from, length, period });
            from += length;
        }
        for pack in (0..1000).map(|n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15)) {
            assert_eq!(runs.iter().filter(|run| run.contains(pack)).count(), 1, "{pack}");
            assert!(!DuePacks { period: Duration::ZERO, ..runs[0] }.contains(pack));
        }
    }
}
