//! Snapshots, forks and pauses with memory, through E2B's routes.

use cluster_tests::{Cluster, by_id};
use sandkeeper_client::v1::{self, Suspension};
use serde_json::{Value, json};

use super::counter::{COUNTER, assert_continues, count, sandbox};
use super::harness::{VM, VmCluster, options};
use crate::gateway::harness::Gateways;

/// The path and the name of the sandbox in a response.
async fn found(cluster: &Cluster, created: &Value) -> (String, String) {
    let id = created["sandboxID"].as_str().unwrap_or_else(|| panic!("{created}"));
    let found = cluster.client().get(by_id(id), v1::ReadOptions::default()).await;
    (format!("/sandboxes/{id}"), found.unwrap().sandbox.unwrap().name)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn snapshots_forks_and_pauses_keep_the_memory() {
    let cluster = VmCluster::start(options(1)).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0);
    let volumes = "--home-size 16MiB --disk 64MiB --no-memory-snapshot";
    cluster.cli(&format!("template create vm {VM} {volumes} -- {COUNTER}")).await;
    let create =
        async |body: Value| found(&cluster, &http.post("/v2/sandboxes", &body).await.json(201)).await;
    let lifecycle = |template: &str| {
        json!({ "templateID": template, "timeout": 3600, "autoPause": true, "autoResume": { "enabled": true },
                "envVars": { "FROM": template } })
    };
    let (path, source) = create(lifecycle("vm")).await;
    let before = count(&cluster, &source).await;

    let snapshots = format!("{path}/snapshots");
    http.post(&snapshots, &json!({ "name": "full" })).await.json(201);
    assert_continues(&cluster, &source, &before).await;
    http.post(&snapshots, &json!({ "name": "files", "memory": false })).await.json(201);

    let forks = http.post(&format!("{path}/fork"), &json!({ "count": 2, "timeout": 3600 })).await.json(201);
    http.delete(&path).await.json(204);
    for index in 0..2 {
        let (path, fork) = found(&cluster, &forks[index]["sandbox"]).await;
        assert_continues(&cluster, &fork, &before).await;
        http.delete(&path).await.json(204);
    }

    let (path, restored) = create(lifecycle("full")).await;
    let before = assert_continues(&cluster, &restored, &before).await;
    assert_eq!(cluster.cli(&format!("exec {restored} -- echo $FROM")).await, "full\n");
    http.post(&format!("{path}/timeout"), &json!({ "timeout": 1 })).await.json(204);
    cluster_tests::eventually("the timeout saves it", || async {
        let now = sandbox(&cluster, &restored).await;
        if now.suspension() == Suspension::Saved { Ok(()) } else { Err(now.reason) }
    })
    .await;
    assert_eq!(http.get(&path).await.json(200)["state"], "paused");
    cluster.cli(&format!("exec {restored} --deadline 5m -- true")).await;
    assert_continues(&cluster, &restored, &before).await;
    http.delete(&path).await.json(204);

    let (path, booted) = create(json!({ "templateID": "files", "timeout": 3600 })).await;
    assert_ne!(count(&cluster, &booted).await.process, before.process);
    assert_eq!(http.get(&path).await.json(200)["lifecycle"]["onTimeout"], "kill");
}
