//! Judge jobs.

mod cases;
mod cli;
mod contest;
mod failover;
mod failures;
mod fairness;
mod hostile;
mod large;
mod limits;
mod packages;
mod requests;
mod scores;
mod verdicts;
mod workspace;

use cluster_tests::{Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};

use super::harness::{Gateways, Http};

/// Starts a cluster of `process` agents, and gateways.
async fn start(nodes: usize, agents: usize, slots: u64, gateways: usize) -> (Gateways, Cluster) {
    let agent_flags = vec!["--runtime=process".to_owned()];
    let options = ClusterOptions { nodes, agents, slots, agent_flags, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options).await;
    (Gateways::start(&cluster, gateways).await, cluster)
}

/// Submits a job, and returns its path.
async fn submit(http: &Http, job: &Value) -> String {
    let job = http.post("/sandbox/reserve", job).await.json(200);
    format!("/sandbox/jobs/{}", job["id"].as_str().unwrap())
}

/// Submits a job, and returns it when it has finished.
async fn run(http: &Http, job: &Value) -> Value {
    http.post("/sandbox/reserve?wait=true", job).await.json(200)
}

/// Asserts that `job` has these fields, among others.
#[track_caller]
#[expect(clippy::needless_pass_by_value, reason = "callers build it in place")]
fn assert_has(job: &Value, expected: Value) {
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(job[field], *value, "{field} of {job}");
    }
}

/// Waits until the queue has these counts.
async fn wait_counts(http: &Http, [available, waiting, processing, capacity]: [u64; 4]) {
    let expected = json!({
        "available_count": available, "waiting_count": waiting, "processing_count": processing, "capacity": capacity,
    });
    eventually(&format!("the queue is {expected}"), || async {
        let counts = http.get("/sandbox/status").await.json(200);
        if counts == expected { Ok(()) } else { Err(counts.to_string()) }
    })
    .await;
}
