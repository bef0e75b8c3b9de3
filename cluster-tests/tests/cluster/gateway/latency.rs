//! Measures the gateway's latency.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::time::Instant;

use cluster_tests::{Cluster, ClusterOptions, by_id, quantile};
use sandkeeper_client::{ExecEvent, ExecTask, v1};
use serde_json::{Value, json};
use test_networks::alone;

use super::commands::Envd;
use super::harness::{Containers, Gateways, IMAGE, Scripts};
use super::interpreter::harness::{Packages, TEMPLATE};
use crate::builds::harness::start;
use crate::builds::mirror::Mirror;
use crate::conformance::network::World;

const WARMUP: usize = 20;
const ROUNDS: usize = 500;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_gateway_latency() {
    let containers =
        Containers::start_with(ClusterOptions { slots: 64, ..ClusterOptions::default() }, 1).await;
    create_and_run(&containers).await;

    let Containers { cluster, gateways, .. } = &containers;
    let envd = Envd::create(gateways.http(0), "base").await;
    let (client, sandbox) = (cluster.client_with_token(&gateways.token), by_id(&envd.sandbox_id));
    compare(
        "List commands",
        async || drop(client.list_processes(sandbox.clone()).await.unwrap()),
        async || assert_eq!(envd.unary("List", &json!({})).await.status, 200),
    )
    .await;
    let command = v1::ExecCommand { command: vec!["true".into()], ..Default::default() };
    let task = ExecTask::Start(v1::StartTask { command: Some(command), detach: true, ..Default::default() });
    let request = [json!({ "process": { "cmd": "true" }, "stdin": false })];
    compare(
        "Run `true`",
        async || {
            let (_, mut output) = client.exec(sandbox.clone(), task.clone()).await.unwrap().split();
            assert_eq!(output.next().await.unwrap(), ExecEvent::Exited(0));
        },
        async || assert_eq!(envd.stream("Start", &request).await.error().await, Value::Null),
    )
    .await;
}

#[test]
#[ignore = "a measurement"]
fn measure_first_cell_latency() {
    let packages = Packages::download();
    alone(move || async move {
        let world = World::start();
        let cluster = start(Mirror::options(1, 1)).await;
        packages.install(&cluster, &world).await;
        let gateways = Gateways::start(&cluster, 1).await;
        for (name, size) in [("Without a pool", "0"), ("With one warm instance", "1")] {
            cluster.cli(&format!("template update {TEMPLATE} --warm-min {size} --warm-max {size}")).await;
            let scripts = Scripts::new(&cluster, &gateways)
                .env("SANDKEEPER_CA_FILE", cluster.ca_file())
                .env("SANDKEEPER_TOKEN", &gateways.token)
                .env("SANDKEEPER_TEST_POOL_SIZE", size);
            let (times, kib): (_, Vec<_>) =
                samples_of(&cluster, scripts, "test_first_cell").await.into_iter().unzip();
            report(name, times);
            println!("{name}: at most {:.0} MiB", kib.into_iter().fold(0.0, f64::max) / 1024.0);
        }
        cluster.cli(&format!("template delete {TEMPLATE}")).await;
    });
}

/// Runs a test of `measure_latency.py`.
async fn samples_of(cluster: &Cluster, scripts: Scripts, test: &str) -> Vec<(f64, f64)> {
    let file = cluster.folder().join("samples.json");
    scripts.env("SANDKEEPER_TEST_SAMPLES", &file).pytest(&[&format!("measure_latency.py::{test}")]).await;
    serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()
}

async fn create_and_run(Containers { cluster, gateways, .. }: &Containers) {
    cluster.cli(&format!("template create warm --image {IMAGE} --warm-min 2 -- exec sleep 86400")).await;
    let samples = samples_of(cluster, Scripts::new(cluster, gateways), "test_create_and_run").await;
    report("Python SDK, warm create", samples.iter().map(|(create, _)| *create).collect());
    report("Python SDK, first command", samples.iter().map(|(_, run)| *run).collect());
    report("Python SDK, both", samples.iter().map(|(create, run)| create + run).collect());
    cluster.cli("template delete warm").await;
}

/// Makes the same call over gRPC and through the gateway, in turns.
async fn compare(name: &str, grpc: impl AsyncFn(), gateway: impl AsyncFn()) {
    let (mut direct, mut relayed) = (Vec::new(), Vec::new());
    for _ in 0..WARMUP + ROUNDS {
        direct.push(seconds(grpc()).await);
        relayed.push(seconds(gateway()).await);
    }
    let direct = report(&format!("{name}, gRPC"), direct.split_off(WARMUP));
    let relayed = report(&format!("{name}, gateway"), relayed.split_off(WARMUP));
    println!("{name}: the gateway adds {:.2} ms at p50", relayed - direct);
}

pub async fn seconds(call: impl Future<Output = ()>) -> f64 {
    let began = Instant::now();
    call.await;
    began.elapsed().as_secs_f64()
}

/// Prints the quantiles of times in seconds, and returns the median in milliseconds.
pub fn report(name: &str, mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    let [p50, p99] = [0.5, 0.99].map(|share| 1000.0 * quantile(&times, share));
    println!("{name}: p50 {p50:.2} ms, p99 {p99:.2} ms, {} samples", times.len());
    p50
}
