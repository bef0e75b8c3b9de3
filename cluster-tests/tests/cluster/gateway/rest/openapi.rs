//! Requests that schemathesis generates from `/openapi.json`. See `gateway/python/generated_requests.py`.
//!
//! They reach only simulated agents, or one container without a network.

use std::time::Duration;

use sandkeeper_client::v1::Role;

use super::super::harness::{Containers, Gateways, IMAGE, Scripts};
use super::simulated;

/// A long run sends thousands of requests, one at a time. It needs minutes of one CPU, which it shares with other tests.
const TIME_LIMIT: Duration = Duration::from_mins(30);

async fn against_simulated_agents(form: &str) {
    let cluster = simulated(1, 4096).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let token = cluster.create_token("operator", Role::Operator, "").await;
    let scripts =
        Scripts::new(&cluster, &gateways).env("E2B_API_KEY", token).env("SANDKEEPER_TEST_FORM", form);
    scripts.within(TIME_LIMIT).pytest(&["generated_requests.py"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with schemathesis"]
async fn generated_requests_get_documented_responses() {
    against_simulated_agents("short").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with schemathesis, and minutes"]
async fn many_generated_requests() {
    against_simulated_agents("long").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun, bash-static, Python with schemathesis, and minutes"]
async fn generated_commands_and_files() {
    let containers = Containers::start().await;
    let limits = "--network none --memory 128MiB --cpu 0.5";
    containers.cluster.cli(&format!("create web --image {IMAGE} {limits} -- exec sleep 86400")).await;
    let scripts =
        Scripts::new(&containers.cluster, &containers.gateways).env("SANDKEEPER_TEST_FORM", "container");
    scripts.within(TIME_LIMIT).pytest(&["generated_requests.py"]).await;
}
