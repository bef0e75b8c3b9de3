//! Faults of the volume store, and of the disks that hold copies.

use std::time::Duration;

use cluster_tests::chaos::volumes::notes::{DamagedObject, Rollback};
use cluster_tests::liveness_log;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use rand::seq::IndexedRandom as _;
use rand::{random_bool, random_range};
use tokio::time::sleep;

use super::{Injector, millis, names, raise};
use crate::cluster::{Agent, until};
use crate::store;
use crate::world::Machine;

/// A store that loses more has few intact volumes left to test.
const MOST_DAMAGED: usize = 6;

impl Injector<'_> {
    pub(super) async fn impair_store(
        &self,
        machines: &[&Machine],
        loss: f64,
        delay: Duration,
        lasts: Duration,
    ) -> bool {
        let who = names(machines);
        self.note(&format!("the store takes up to {delay:?} and fails {loss} for {lasts:?} on {who}"));
        let fault = store::impair(machines.iter().map(|machine| machine.name).collect(), loss, delay);
        sleep(lasts).await;
        fault.hit.get()
    }

    /// Deletes, empties or inverts an object that a volume or snapshot needs. It is never put back.
    pub(super) async fn damage_object(&self, is_lost: bool) -> anyhow::Result<bool> {
        let objects = &self.cluster.objects;
        let Some(object) = self.choose_object().await? else { return Ok(false) };
        self.note(&format!("{object} is {}", if is_lost { "lost" } else { "corrupted" }));
        let index = {
            let damaged = &mut self.oracle.notes().damaged_objects;
            damaged.push(DamagedObject { name: object.to_string(), evident_since: None });
            damaged.len() - 1
        };
        if is_lost && random_bool(0.75) {
            objects.delete(&object).await?;
        } else {
            let bytes = objects.get(&object).await?.bytes().await?;
            let left: Vec<_> = bytes.iter().filter(|_| !is_lost).map(|byte| !byte).collect();
            objects.put(&object, left.into()).await?;
        }
        let revision = self.revision().await?;
        self.oracle.notes().damaged_objects[index].evident_since = is_lost.then_some(revision);
        Ok(true)
    }

    /// An intact manifest that is referenced, or one of its packs. It has the random part of each pack's name.
    async fn choose_object(&self) -> anyhow::Result<Option<Path>> {
        let objects = &self.cluster.objects;
        let referenced: Vec<_> = self.oracle.with_fold(|fold| {
            fold.volumes().referrers().map(|(_, checkpoint)| Path::from(checkpoint.name.as_str())).collect()
        });
        let Some(manifest) = referenced.choose(&mut rand::rng()) else { return Ok(None) };
        let Ok(found) = objects.get(manifest).await else { return Ok(None) };
        let bytes = found.bytes().await?;
        let is_needed = |object: &Path| {
            let stem = object.filename().and_then(|name| name.strip_suffix(".pack"));
            let random = stem.and_then(|stem| u64::from_str_radix(stem, 16).ok()).map(u64::to_le_bytes);
            object == manifest || random.is_some_and(|random| bytes.windows(8).any(|found| found == random))
        };
        let mut needed: Vec<_> = objects.list(None).map_ok(|object| object.location).try_collect().await?;
        let notes = self.oracle.notes();
        needed.retain(|object| is_needed(object) && notes.damage_in(object.as_ref()).is_none());
        Ok(needed.choose(&mut rand::rng()).filter(|_| notes.damaged_objects.len() < MOST_DAMAGED).cloned())
    }

    /// Takes a snapshot of an agent's disk, and later starts the machine from it.
    pub(super) async fn roll_back(&self, agent: &Agent, lasts: Duration) -> anyhow::Result<bool> {
        let Agent { machine, host, .. } = agent;
        self.note(&format!("the disk of {} is saved", machine.name));
        let (snapshot, saved_at) = (host.save_disk()?, liveness_log::now());
        // After a restart, the snapshot also has an old start counter in its ledger.
        for _ in 0..random_range(0..=2) {
            self.kill(machine, millis(20..100)).await;
            sleep(millis(500..1_500)).await;
        }
        sleep(lasts).await;
        self.note(&format!("{} loses power, to start from its snapshot", machine.name));
        machine.loses_power.set(true);
        raise(&[&machine.killed], async {
            until("the agent is powered off", async || !machine.loses_power.get()).await?;
            let (agent, powered_off_at) = (machine.name.to_owned(), liveness_log::now());
            host.restore_disk(snapshot)?;
            let revision = self.revision().await?;
            self.oracle.notes().rollbacks.push(Rollback { agent, saved_at, powered_off_at, revision });
            Ok(true)
        })
        .await
    }

    /// A revision that is current at some time during the call.
    async fn revision(&self) -> anyhow::Result<u64> {
        let (client, mut revision) = (self.cluster.client(), None);
        until("the cluster responds", async || {
            revision = self.oracle.catch_up(&client, Duration::from_secs(2)).await.ok();
            revision.is_some()
        })
        .await?;
        Ok(revision.unwrap_or_default())
    }
}
