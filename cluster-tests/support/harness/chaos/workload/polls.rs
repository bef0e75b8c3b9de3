//! Polls every replica's capacity and digests, and asks the cluster to verify itself.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::v1;
use tokio::time::sleep;

use super::caller::outcome_of;
use super::mix::Mix;
use crate::Api;
use crate::chaos::oracle::Oracle;
use crate::chaos::record::{Action, Operation, Outcome};

/// The polling interval for one replica.
const LOOK: Duration = Duration::from_millis(150);
/// The interval between the cluster's own verifications.
const VERIFY: Duration = Duration::from_secs(2);
/// The deadline of a call.
const DEADLINE: Duration = Duration::from_secs(3);

/// Polls one replica until dropped.
pub(super) async fn poll(node: usize, api: Api, oracle: Arc<Oracle>, mix: Mix) {
    let client = Api::client(&[api], DEADLINE);
    let read = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
    loop {
        let (began, floor) = (oracle.now(), oracle.floor());
        let answer = client.capacity(read).await;
        if let Ok(answer) = answer.map_err(|error| outcome_of(&error)) {
            oracle.note(Operation {
                client: "looks".to_owned(),
                node,
                action: Action::Capacity { read },
                began,
                ended: oracle.now(),
                floor,
                outcome: Outcome::Capacity(Box::new(answer)),
            });
        }
        sleep(mix.stretch(LOOK)).await;
    }
}

/// Asks the cluster to compare its digests, until dropped.
pub(super) async fn verify(apis: Vec<Api>, oracle: Arc<Oracle>, mix: Mix) {
    let client = Api::client(&apis, DEADLINE);
    loop {
        sleep(mix.stretch(VERIFY)).await;
        // This fails without a leader.
        if let Ok(answer) = client.verify().await {
            oracle.verified(&answer);
        }
    }
}
