//! Clients whose large sandboxes compete for CPUs and devices, and an operator who keeps changing the overcommit ratios.

use std::time::Duration;

use rand::RngExt;
use sandkeeper_client::{Client, v1};

use super::caller::{Caller, create, done};
use super::sleepers::{Call, change, pause};
use super::{templates, witnesses};
use crate::chaos::record::{Action, Outcome};
use crate::shell;

/// The kind of the devices that agents offer.
pub const DEVICE_KIND: &str = "example.com/gpu";

const NAMESPACE: &str = "tenants";
/// The most calls about one sandbox, after which the client replaces it.
const CALLS: i64 = 12;
/// The ratios, in thousandths.
const RATIOS: [u32; 5] = [1_000, 1_000, 1_500, 3_000, 20_000];
/// The time between two changes of ratios, in milliseconds.
const RATIO_PAUSE: std::ops::Range<u64> = 100..1_500;

/// Works until the work ends, and leaves no sandbox.
pub(super) async fn work(mut caller: Caller, pool: &'static str) {
    while !caller.is_over() {
        let request = request(&mut caller, pool);
        pause(&mut caller).await;
        let Outcome::Created { sandbox, .. } = Box::pin(create(&mut caller, request)).await else { continue };
        let id = sandbox.sandbox_id;
        for number in 2..caller.rng.random_range(2..CALLS) {
            pause(&mut caller).await;
            let call = match caller.rng.random_range(0..6) {
                _ if caller.is_over() => break,
                0 => {
                    witnesses::change(&mut caller, "reset", id.clone()).await;
                    continue;
                }
                1 | 2 => Call::Resize(size(&mut caller, number)),
                _ => Call::Touch,
            };
            Box::pin(change(&mut caller, &id, call)).await;
        }
        Box::pin(change(&mut caller, &id, Call::Terminate)).await;
    }
}

/// Changes the ratios of the default quota and of two namespaces, until the work ends.
pub(super) async fn change_ratios(mut caller: Caller) {
    while !caller.is_over() {
        let namespace = ["", NAMESPACE, templates::NAMESPACE][caller.rng.random_range(0..3)];
        let mut ratio = || Some(RATIOS[caller.rng.random_range(0..RATIOS.len())]);
        let rules = v1::SandboxRules {
            cpu_overcommit_millis: ratio(),
            memory_overcommit_millis: ratio(),
            ..Default::default()
        };
        let request = v1::SetQuotaRequest {
            namespace: namespace.to_owned(),
            default_quota: namespace.is_empty(),
            rules: Some(rules),
            ..Default::default()
        };
        let call = async |client: Client| Ok(done(client.set_quota(request.clone()).await?.header));
        let action = Action::Other { call: "set ratios", target: namespace.to_owned() };
        Box::pin(caller.until_known(action, call)).await;
        let pause = caller.rng.random_range(RATIO_PAUSE);
        caller.rest(Duration::from_millis(pause)).await;
    }
}

/// Two of these can fill the tight pool. The memory only grows, because a simulated agent cannot tell how much is in use.
fn size(caller: &mut Caller, gibibytes: i64) -> v1::Resources {
    v1::Resources { cpu_millis: Some(caller.rng.random_range(1..5_000)), memory_bytes: Some(gibibytes << 30) }
}

fn request(caller: &mut Caller, pool: &str) -> v1::CreateSandboxRequest {
    let request_id = caller.request_id("c-");
    let devices = match caller.rng.random_range(0..4) {
        0 => Vec::new(),
        1 => vec!["gpu=2".to_owned()],
        _ => vec![DEVICE_KIND.to_owned()],
    };
    // Its devices are then released without a word from its agent, when its lease has expired.
    let recreates = caller.rng.random();
    let policy = if recreates { v1::FailurePolicy::AutoRecreate } else { v1::FailurePolicy::Manual };
    let waits: bool = caller.rng.random();
    v1::CreateSandboxRequest {
        request_id: request_id.clone(),
        namespace: NAMESPACE.to_owned(),
        pool_ref: pool.to_owned(),
        image: "localhost:1/tenant".to_owned(),
        resources: Some(size(caller, 1)),
        failure_policy: policy.into(),
        recovery_timeout_seconds: if recreates { witnesses::RECOVERY_SECONDS } else { 0 },
        wait_for_capacity: waits,
        capacity_timeout: waits.then_some(prost_types::Duration { seconds: 3, nanos: 0 }),
        options: Some(Box::new(v1::SandboxOptions { devices, ..Default::default() })),
        // It keeps its devices in use for its whole grace period.
        ..shell(&request_id, "trap '' TERM; sleep 3600")
    }
}
