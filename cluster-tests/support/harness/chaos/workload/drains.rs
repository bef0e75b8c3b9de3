//! An operator who drains the process agents in turn, which moves their sandboxes and volumes.

use std::time::Duration;

use rand::RngExt;
use sandkeeper_client::{Client, v1};

use super::caller::{Caller, done};
use crate::chaos::record::Action;

/// The time between two drains, and the length of one, in milliseconds.
const PAUSE: std::ops::Range<u64> = 3_000..9_000;
const LASTS: std::ops::Range<u64> = 1_000..3_000;

/// Drains until the work ends, and leaves no agent cordoned. With `evicts`, half the drains stop what remains at a
/// deadline.
pub(super) async fn work(mut caller: Caller, agents: Vec<String>, evicts: bool) {
    for agent_id in agents.iter().cycle() {
        let pause = caller.rng.random_range(PAUSE);
        caller.rest(Duration::from_millis(pause)).await;
        if caller.is_over() {
            return;
        }
        let action = |call| Action::Other { call, target: agent_id.clone() };
        let (request_id, agent_id) = (caller.request_id("c-"), agent_id.clone());
        let terminate = evicts && caller.rng.random_bool(0.5);
        let deadline = terminate.then_some(prost_types::Duration { seconds: 1, nanos: 0 });
        let drain = v1::DrainAgentRequest {
            request_id,
            agent_id: agent_id.clone(),
            deadline,
            terminate,
            ..Default::default()
        };
        let call = async |client: Client| Ok(done(client.drain_agent(drain.clone()).await?.header));
        caller.until_known(action("drain"), call).await;

        let lasts = caller.rng.random_range(LASTS);
        caller.rest(Duration::from_millis(lasts)).await;
        let uncordon = v1::UncordonAgentRequest { request_id: caller.request_id("c-"), agent_id };
        let call = async |client: Client| Ok(done(client.uncordon_agent(uncordon.clone()).await?.header));
        caller.until_known(action("uncordon"), call).await;
    }
}
