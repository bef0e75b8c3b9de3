//! Usage against an independent fold of the history.

use cluster_tests::chaos::invariants::usage::UsageFold;
use cluster_tests::chaos::usage_checks::{after_restore, on_replica};
use cluster_tests::{Cluster, ClusterOptions, LONG, Security, VolumeOptions, by_id, eventually, shell};
use sandkeeper_client::v1;
use tokio::time::Instant;

use crate::templates::wait_pool;

async fn claim(cluster: &Cluster, namespace: &str) {
    wait_pool(cluster, "base", "has an instance", |pool| pool.ready > 0).await;
    let request = v1::CreateSandboxRequest {
        namespace: namespace.into(),
        name: "claimed".into(),
        template: "base".into(),
        template_namespace: "default".into(),
        ..Default::default()
    };
    assert!(cluster.client().create(request).await.unwrap().sandbox.unwrap().claimed);
}

/// Creates and terminates sandboxes until no node has the events up to the fold's head.
async fn purge_history(cluster: &mut Cluster, fold: &mut UsageFold) {
    let (client, head, deadline) = (cluster.client(), fold.head, Instant::now() + LONG * 2);
    for node in cluster.running() {
        // The history can begin only at every 256th entry.
        while cluster.client_of(&[node]).status().await.unwrap().purged_index < 256 {
            assert!(Instant::now() < deadline, "n{node} has not purged its log");
            for _ in 0..4 {
                let id =
                    client.create(shell("filler", "sleep 600")).await.unwrap().sandbox.unwrap().sandbox_id;
                let request = v1::TerminateSandboxRequest { r#ref: Some(by_id(&id)), ..Default::default() };
                client.terminate(request).await.unwrap();
            }
            on_replica(cluster.api(node), fold).await.unwrap();
        }
    }
    // A restart drops the events that are cached in memory.
    for node in cluster.running() {
        cluster.kill_node(node);
        cluster.start_node(node);
    }
    cluster.wait_ready().await;
    for node in cluster.running() {
        eventually("the old events are gone", || async {
            let oldest = cluster.client_of(&[node]).status().await.unwrap().oldest_revision;
            if oldest > head { Ok(()) } else { Err(format!("n{node} has revision {oldest}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_equals_the_history_after_a_failover_a_purge_and_a_restore() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        agents: 1,
        slots: 512,
        agent_flags: vec!["--runtime=simulated".into()],
        server_flags: vec!["--history-retain-entries=32".into(), "--snapshot-log-bytes=16KiB".into()],
        volumes: Some(VolumeOptions::default()),
        security: Security::Secured,
        ..ClusterOptions::default()
    })
    .await;
    for line in [
        "template create base --warm-min 1 --cpu 0.3 --memory 48MiB -- sleep 600",
        "-n red create db --cpu 1.5 --memory 100MiB --home --home-size 32MiB -- sleep 600",
        "-n red wait db",
        "-n red volume snapshot create base --volume db.home --ready 2",
        "-n blue volume create data --size 16MiB",
    ] {
        cluster.cli(line).await;
    }
    claim(&cluster, "red").await;
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    cluster.wait_ready().await;
    claim(&cluster, "blue").await;
    for line in [
        "-n blue volume resize data --size 80MiB",
        "-n blue reset claimed",
        "-n red terminate claimed",
        "-n red stop db",
        "-n red volume snapshot delete base",
    ] {
        cluster.cli(line).await;
    }
    cluster.start_node(leader);
    cluster.wait_identical().await;

    let mut fold = UsageFold::default();
    on_replica(cluster.api(leader), &mut fold).await.unwrap();
    purge_history(&mut cluster, &mut fold).await;
    for node in cluster.running() {
        on_replica(cluster.api(node), &mut fold).await.unwrap();
    }
    let records = Box::pin(after_restore(&cluster, fold)).await.unwrap();
    assert!(records.iter().map(|record| &record.namespace).eq(["blue", "default", "red"]), "{records:?}");
    for record in records {
        assert!(record.cpu_seconds > 0.0 && record.memory_byte_seconds > 0.0, "{record:?}");
        assert_eq!(record.storage_byte_seconds > 0.0, record.namespace != "default", "{record:?}");
    }
}
