//! Garbage collection in the recorded volume store.

use std::time::{Duration, UNIX_EPOCH};

use sandkeeper_control_consensus::clock::LeaderClock;
use sandkeeper_statemachine::{State, Term, Timestamp};
use sandkeeper_store::{Collection, Roots, Store};
use tokio::time::{Instant, sleep};
use tracing::{debug, error, info};
use uuid::Uuid;

use super::inspect::Failure;
use super::mark::{RecordedStore, recorded_store};
use super::{READ_DEADLINE, StoreTasks, referenced};

/// The longest delay before a new leader's first run. A full interval could starve collection if leaders change often.
const FIRST_RUN: Duration = Duration::from_secs(60);

/// The recorded store. `None` without one, or while a restore is unconfirmed.
pub(super) fn collectable(state: &State) -> Option<RecordedStore> {
    recorded_store(state).filter(|_| state.unconfirmed_restore().is_none())
}

impl StoreTasks {
    /// Runs until it is dropped, which also cancels a collection.
    pub(super) async fn collect_periodically(&self, term: Term) {
        let replica = self.raft.replica();
        let metrics = &self.metrics.volumes;
        let mut delay = self.config.volume_gc_interval.min(FIRST_RUN);
        loop {
            sleep(delay).await;
            delay = self.config.volume_gc_interval;
            let Some(RecordedStore { cluster, url }) = replica.look(|view| collectable(&view.state)) else {
                continue;
            };
            // A wrong clock on this node must not shorten the retention.
            let clock = self.clocks.of(term, replica.look(|view| view.state.last_time()));
            clock.agreed().await;
            let collected = self.collect(cluster, &url, &clock).await;
            metrics.gc_runs.inc();
            match collected {
                Ok(Collection {
                    listed,
                    marked,
                    deleted,
                    deleted_bytes,
                    stored_bytes,
                    lost_manifests,
                    ..
                }) => {
                    metrics.gc_errors.inc_by(lost_manifests.min(1));
                    metrics.gc_deleted_objects.inc_by(deleted);
                    metrics.gc_deleted_bytes.inc_by(deleted_bytes);
                    metrics.store_bytes.set(stored_bytes);
                    if marked + deleted > 0 {
                        info!(
                            listed,
                            marked, deleted, deleted_bytes, "collected garbage in the volume store"
                        );
                    } else {
                        debug!(listed, "found no new garbage in the volume store");
                    }
                }
                Err(error) => {
                    metrics.gc_errors.inc();
                    error!(%url, %error, "garbage collection in the volume store failed; the next run tries again");
                }
            }
        }
    }

    async fn collect(&self, cluster: Uuid, url: &str, clock: &LeaderClock) -> Result<Collection, Failure> {
        let store = Store::open_existing(&url.parse()?).await?;
        // Marks are dated in cluster time, so that no correction of time ends a retention.
        let now = UNIX_EPOCH + Duration::from_nanos(u64::try_from(clock.now().0)?);
        Ok(store.collect(cluster, now, self.config.volume_retention, || self.roots(url)).await?)
    }

    /// The roots in a state that has everything that was committed before this call.
    async fn roots(&self, url: &str) -> Result<Roots, String> {
        let view =
            self.raft.read_index(Instant::now() + READ_DEADLINE).await.map_err(|error| error.to_string())?;
        let state = &view.state;
        if state.volume_store() != Some(url) {
            return Err("the volume store was replaced during the run".to_owned());
        }
        let repairs = state.damaged_references().filter_map(|found| Some((found.damage?.repair, 1)));
        let blobs =
            state.blobs().map(|(_, blob)| blob.object).chain(state.blob_uploads()).map(|object| (object, 0));
        let open_uploads = state.open_uploads().chain(repairs).chain(blobs).collect();
        // The later of a checkpoint's two times keeps more objects.
        let latest = |time: Timestamp| time.max(state.timeline().real_time(time)).0;
        let times =
            state.referenced_checkpoints().map(|found| (found.name.clone(), latest(found.time))).collect();
        Ok(Roots { checkpoints: referenced(state).collect(), open_uploads, times })
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Actor, Command};
    use test_lives::world::World;

    use super::*;

    #[test]
    fn a_restored_cluster_collects_only_once_confirmed_and_under_its_own_id() {
        assert_eq!(collectable(&World::with_agent().state), None);
        let mut world = World::with_volumes();
        assert_eq!(
            collectable(&world.state),
            Some(RecordedStore { cluster: Uuid::nil(), url: "s3://bucket".to_owned() })
        );
        world.run(Command::RestoreCluster { cluster_id: Uuid::max() }, Actor::Leader);
        assert_eq!(collectable(&world.state), None);
        world.run(Command::ConfirmRestore, Actor::Leader);
        assert_eq!(
            collectable(&world.state),
            Some(RecordedStore { cluster: Uuid::max(), url: "s3://bucket".to_owned() })
        );
    }
}
