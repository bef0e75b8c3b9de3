//! An operator who unpins a volume when an agent that was rolled back reports that it lacks the volume's data.

use std::time::Duration;

use sandkeeper_client::v1;
use tokio::time::sleep;

use super::caller::Caller;
use super::volume_calls;
use crate::Api;

/// The polling interval.
const PAUSE: Duration = Duration::from_millis(500);
/// The deadline of a list.
const DEADLINE: Duration = Duration::from_secs(2);
/// Part of the error that asks for the unpin.
const MISSING: &str = "is missing from its agent's disk";

/// Runs until it is dropped. Data that is missing without a rollback keeps its volume pinned, which violates I5.
pub(super) async fn work(mut caller: Caller, apis: Vec<Api>) {
    let client = Api::client(&apis, DEADLINE);
    loop {
        sleep(PAUSE).await;
        let rolled_back = rolled_back(&caller);
        if rolled_back.is_empty() {
            continue;
        }
        let Ok(list) = client.list_volumes(v1::ListVolumesRequest::default()).await else { continue };
        for volume in list.volumes.iter().filter(|volume| rolled_back.contains(&volume.volume_id)) {
            if volume.transfer.as_ref().is_some_and(|transfer| transfer.error.contains(MISSING)) {
                volume_calls::unpin(&mut caller, &volume.name).await;
            }
        }
    }
}

/// The ids of the volumes whose agents were rolled back during their current pins.
fn rolled_back(caller: &Caller) -> Vec<String> {
    let rollbacks = caller.oracle().notes().rollbacks.clone();
    caller.oracle().with_fold(|fold| {
        let volumes = fold.volumes().volumes.iter().filter(|(_, volume)| {
            let mut of_agent = rollbacks.iter().filter(|found| volume.pin.as_ref() == Some(&found.agent));
            of_agent.any(|rollback| volume.pinned_at <= rollback.revision)
        });
        volumes.map(|(id, _)| id.clone()).collect()
    })
}
