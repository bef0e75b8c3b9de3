//! Waits until the cluster has reported and repaired the damage in its store.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use sandkeeper_client::Client;
use sandkeeper_store::{Store, StoreUrl};
use tokio::time::{Instant, sleep};

use super::invariants::store_damage;
use super::oracle::Oracle;
use super::rig::{CATCH_UP, Rig};
use super::violation::Invariant;
use super::volumes::settings::{CHECKPOINT_INTERVAL, SCRUB_PERIOD};

/// The polling interval.
const POLL: Duration = Duration::from_millis(500);

/// Opens the campaign's store.
///
/// # Errors
/// If it cannot be opened.
pub async fn open(rig: &Rig) -> anyhow::Result<Store> {
    Ok(Store::open_existing(&StoreUrl::directory(&rig.cluster.store_dir())?).await?)
}

/// Checks I16 while nothing damages the store. `repairable` has the id of each volume that must be repaired, with a
/// revision at which an agent had its data.
///
/// # Errors
/// If the store or the cluster is unavailable.
pub async fn damage_is_handled(rig: &Rig, repairable: &[(String, u64)]) -> anyhow::Result<()> {
    is_handled(&rig.oracle, &rig.ask_all(rig.within), &open(rig).await?, rig.within, repairable).await
}

/// Like [`damage_is_handled`], for any cluster and store.
///
/// # Errors
/// If the store or the cluster is unavailable.
pub async fn is_handled(
    oracle: &Oracle,
    client: &Client,
    store: &Store,
    within: Duration,
    repairable: &[(String, u64)],
) -> anyhow::Result<()> {
    // The damage can occur just after a read, and an upload that is in progress can repeat it.
    let deadline = Instant::now() + 2 * SCRUB_PERIOD + CHECKPOINT_INTERVAL + within;
    let (mut read, mut errors) = (HashSet::new(), HashMap::new());
    loop {
        let is_late = Instant::now() > deadline;
        oracle.catch_up(client, CATCH_UP).await?;
        let model = oracle.with_fold(|fold| fold.volumes().clone());
        for (_, checkpoint) in model.referrers().filter(|(_, found)| read.insert(found.name.clone())) {
            if let Err(error) = store.verify(&checkpoint.reference()).await {
                errors.insert(checkpoint.name.clone(), error.to_string());
            }
        }
        let result = store_damage::handled(&model, |name| errors.get(name), repairable);
        if result.is_ok() || is_late {
            oracle.checked(Invariant::StoreDamage, result);
            return Ok(());
        }
        sleep(POLL).await;
    }
}
