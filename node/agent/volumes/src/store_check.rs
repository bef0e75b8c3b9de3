//! Checks that this agent can read the cluster's volume store. The leader gives it volumes to download only then.

use std::pin::pin;
use std::time::Duration;

use sandkeeper_async::Backoff;
use sandkeeper_proto::v1::VolumeStatus;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::plan::{PlannedStore, overwrite};
use crate::step::Fault;
use crate::transfer::Stores;

/// The delay after a successful check.
const INTERVAL: Duration = Duration::from_secs(10);
const FIRST_RETRY: Duration = Duration::from_millis(25);
const MAX_RETRY: Duration = Duration::from_secs(2);
/// Earlier failures are not reported, because the leader may still be writing its marker.
const GRACE: Duration = Duration::from_millis(500);
/// A check that takes longer is reported as failed.
const DEADLINE: Duration = Duration::from_secs(10);

/// Keeps `store_error` of the status current, until it is dropped.
pub(crate) async fn run(
    stores: &Stores,
    mut planned: watch::Receiver<Option<PlannedStore>>,
    status: &watch::Sender<VolumeStatus>,
) {
    loop {
        let store = planned.borrow_and_update().clone();
        report(status, None);
        let checks = async {
            match &store {
                Some(PlannedStore { url, cluster_id }) => {
                    check_periodically(stores, url, cluster_id, status).await
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = checks => {}
            Ok(()) = planned.changed() => {}
        }
    }
}

async fn check_periodically(
    stores: &Stores,
    url: &str,
    cluster_id: &str,
    status: &watch::Sender<VolumeStatus>,
) {
    let began = Instant::now();
    let mut backoff = Backoff::new(FIRST_RETRY, MAX_RETRY);
    loop {
        let mut check = pin!(stores.open_marked(url, cluster_id));
        let in_time = timeout(DEADLINE, &mut check).await;
        let result = if let Ok(result) = in_time {
            result
        } else {
            report(status, Some(format!("the volume store has not responded within {DEADLINE:?}")));
            // The store has its own deadline. Another check would block another thread on a hung mount.
            check.await
        };
        let error = match result {
            Ok(_) => {
                report(status, Some(String::new()));
                backoff.reset();
                sleep(INTERVAL).await;
                continue;
            }
            Err(Fault::Unavailable(error) | Fault::Damaged(error)) => error,
            Err(Fault::Failed(error)) => error.to_string(),
            Err(other) => format!("{other:?}"),
        };
        if began.elapsed() >= GRACE {
            report(status, Some(error));
        }
        sleep(backoff.advance()).await;
    }
}

/// In `result`, `None` means that there is no result yet, and an empty text that the store is readable.
fn report(status: &watch::Sender<VolumeStatus>, result: Option<String>) {
    let is_error = |result: &Option<String>| result.as_ref().is_some_and(|error| !error.is_empty());
    status.send_if_modified(|status| {
        if is_error(&result) && !is_error(&status.store_error) {
            tracing::warn!(
                error = result,
                "cannot use the volume store; this agent gets no volumes to download"
            );
        }
        overwrite(&mut status.store_error, result)
    });
}
