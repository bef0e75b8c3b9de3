//! Overcommit ratios, and what sandboxes reserve with them. Most agents are simulated, and `density` has real containers.

use std::time::Duration;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, VolumeOptions, by_name, eventually, scrape};
use sandkeeper_client::{Code, v1};

use crate::teams::command_line::{assert_shows, json};
use crate::templates::wait_pool;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const RATIOS: &str = "--cpu-overcommit 20 --memory-overcommit 4";
const SIZE: &str = "--cpu 1 --memory 2GiB";
/// A simulated agent never pulls it.
const IMAGE: &str = "--image localhost:1/busybox:1";

/// Starts a cluster with one agent of 2 CPUs and 24 GiB.
async fn start(nodes: usize, runtime: &str, slots: u64) -> Cluster {
    let flags = format!("--runtime {runtime} --slots {slots} --cpu 2 --memory 24GiB --terminate-grace 0s");
    let agent = AgentOptions { name: "a0".to_owned(), flags: flags.split(' ').map(str::to_owned).collect() };
    Cluster::start_with(ClusterOptions { nodes, agents: 0, fleet: vec![agent], ..ClusterOptions::default() })
        .await
}

fn create(name_and_flags: &str) -> String {
    format!("create {name_and_flags} {IMAGE} --mode strong -- sleep 600")
}

/// Asserts the allocated CPU and memory, and that all replicas agree.
async fn assert_allocated(cluster: &Cluster, cpu_millis: u64, memory_bytes: u64) {
    let capacity = cluster.wait_identical().await;
    let allocated = capacity.allocated.unwrap();
    assert_eq!((allocated.cpu_millis, allocated.memory_bytes), (cpu_millis, memory_bytes), "{capacity:#?}");
}

async fn get(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap()
}

fn resources(cpu_millis: i64, memory_bytes: u64) -> v1::Resources {
    v1::Resources { cpu_millis: Some(cpu_millis), memory_bytes: Some(memory_bytes.cast_signed()) }
}

/// Waits until a node has these samples, whose names lack the prefix.
async fn wait_metrics(cluster: &Cluster, node: usize, expected: &[(&str, u64)]) {
    eventually(&format!("n{node} has the metrics {expected:?}"), || async {
        let metrics = scrape(&cluster.nodes[node].http).await?;
        for (name, value) in expected {
            let found = metrics.get(&format!("sandkeeper_{name}"));
            if found.is_none_or(|found| (found - *value as f64).abs() > 0.5) {
                return Err(format!("{name} is {found:?}"));
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forty_sandboxes_fit_where_two_did_on_every_replica_and_under_every_leader() {
    let mut cluster = start(3, "simulated", 64).await;
    for name in ["one", "two"] {
        cluster.cli(&create(&format!("{name} {SIZE}"))).await;
    }
    let one_more = create(&format!("more {SIZE}"));
    cluster.try_cli(&one_more).await.failed_saying(&["NO_CAPACITY", "CPU"]);
    assert_eq!(get(&cluster, "one").await.reservation, None);
    assert_allocated(&cluster, 2_000, 4 * GIB).await;
    cluster.terminate_all().await;

    cluster.cli(&format!("quota set {RATIOS}")).await;
    for index in 0..20 {
        cluster.cli(&create(&format!("box-{index} {SIZE}"))).await;
    }
    // The old leader returns from a snapshot, and the new one decides the rest.
    let leader = cluster.wait_leader().await;
    cluster.client_of(&[leader]).trigger_snapshot().await.unwrap();
    cluster.kill_node(leader);
    cluster.wait_ready().await;
    for index in 20..40 {
        cluster.cli(&create(&format!("box-{index} {SIZE}"))).await;
    }
    cluster.start_node(leader);
    cluster.wait_ready().await;
    assert_allocated(&cluster, 2_000, 20 * GIB).await;
    cluster.make_leader(leader).await;
    cluster.try_cli(&one_more).await.failed_saying(&["NO_CAPACITY", "CPU"]);

    assert_eq!(cluster.cli("list").await.matches("RUNNING").count(), 40);
    assert_shows(&cluster.cli("get box-0").await, &["reservation 0.05 CPU, 512MiB"]);
    assert_shows(&cluster.cli("history box-39").await, &["reserving 0.05 CPU, 512MiB"]);
    assert_shows(&cluster.cli("capacity").await, &["reservations"]);
    cluster.cli(&format!("create waiting {SIZE} {IMAGE} --wait-for-capacity -- sleep 600")).await;
    let metrics = [
        (r#"capacity_allocated{resource="cpu_millis"}"#, 2_000),
        (r#"capacity_free{resource="memory_bytes"}"#, 4 * GIB),
        (r#"capacity_limits{resource="cpu_millis"}"#, 40_000),
        (r#"capacity_limits{resource="memory_bytes"}"#, 80 * GIB),
        (r#"pool_waiting{pool="default",resource="cpu_millis"}"#, 50),
    ];
    for node in 0..3 {
        wait_metrics(&cluster, node, &metrics).await;
    }
    cluster.cli("terminate box-0").await;
    cluster.cli("wait waiting --for running").await;
    cluster.terminate_all().await;
    assert_allocated(&cluster, 0, 0).await;
    cluster.assert_nobody_diverged();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ratio_applies_to_the_next_allocation() {
    let cluster = start(1, "simulated", 8).await;
    cluster.cli(&format!("quota set --default {RATIOS}")).await;
    cluster.cli(&create(&format!("old {SIZE}"))).await;
    cluster.cli(&create("unlimited")).await;
    assert_allocated(&cluster, 50, 512 * MIB).await;

    // The namespace's quota begins as a copy of the default. A reservation is rounded up.
    assert_shows(&cluster.cli("quota set --cpu-overcommit 1.5").await, &["default 1.5 4"]);
    cluster.cli(&create(&format!("new {SIZE}"))).await;
    cluster.cli(&create(&format!("other -n other {SIZE}"))).await;
    assert_eq!(get(&cluster, "new").await.reservation, Some(resources(667, 512 * MIB)));
    assert_allocated(&cluster, 50 + 667 + 50, 3 * 512 * MIB).await;

    cluster.cli("quota set --cpu-overcommit none --memory-overcommit 1").await;
    assert_allocated(&cluster, 50 + 667 + 50, 3 * 512 * MIB).await;
    cluster.cli("reset old").await;
    cluster.cli("wait old --for running").await;
    assert_eq!(get(&cluster, "old").await.reservation, None);
    assert_allocated(&cluster, 1_000 + 667 + 50, 3 * GIB).await;

    // A higher ratio makes a waiting sandbox fit.
    cluster.cli(&format!("create waiting {SIZE} {IMAGE} --wait-for-capacity -- sleep 600")).await;
    assert_eq!(get(&cluster, "waiting").await.phase(), v1::Phase::Pending);
    cluster.cli("quota set --cpu-overcommit 10").await;
    cluster.cli("wait waiting --for running").await;
    assert_eq!(get(&cluster, "waiting").await.reservation, Some(resources(100, 2 * GIB)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resume_reserves_with_the_current_ratio() {
    let agent_flags = vec!["--runtime=simulated".to_owned()];
    let volumes = Some(VolumeOptions { disk_bytes: 200 * GIB, ..Default::default() });
    let options = ClusterOptions { nodes: 1, agents: 1, agent_flags, volumes, ..Default::default() };
    let cluster = Cluster::start_with(options).await;
    cluster.cli(&format!("quota set {RATIOS}")).await;
    cluster.cli(&create(&format!("box {SIZE} --save-memory"))).await;
    cluster.cli("suspend box").await;
    assert_allocated(&cluster, 0, 0).await;
    cluster.cli("quota set --cpu-overcommit 2").await;
    cluster.cli("resume box").await;
    assert_allocated(&cluster, 500, 512 * MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_and_the_size_of_an_agent_bound_the_limits() {
    let cluster = start(1, "simulated", 8).await;
    cluster.cli(&format!("quota set {RATIOS} --cpu 2")).await;
    for name in ["one", "two"] {
        cluster.cli(&create(&format!("{name} {SIZE}"))).await;
    }
    cluster.try_cli(&create(&format!("three {SIZE}"))).await.failed_saying(&["QUOTA_EXCEEDED"]);
    let used = json(&cluster, "quota get").await["quotas"][0]["used"].take();
    assert_eq!([&used["cpu_millis"], &used["memory_bytes"]], ["2000", "4294967296"], "{used}");

    cluster.cli("quota set --cpu unlimited").await;
    for size in ["--cpu 3", "--memory 25GiB"] {
        cluster.try_cli(&create(&format!("large {size}"))).await.failed_saying(&["NO_CAPACITY"]);
        cluster.try_cli(&format!("update one {size}")).await.failed_saying(&["has at most"]);
    }
    assert_allocated(&cluster, 100, GIB).await;

    cluster.terminate_all().await;
    let record = json(&cluster, "usage --since 1d").await["records"][0].take();
    let cpus = record["cpu_seconds"].as_f64().unwrap() / record["sandbox_seconds"].as_f64().unwrap();
    assert!((cpus - 1.0).abs() < 0.01, "{record}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resize_reserves_with_the_current_ratio() {
    let cluster = start(1, "simulated", 8).await;
    cluster.cli(&create("full -n full --cpu 1500m")).await;
    cluster.cli(&format!("quota set {RATIOS}")).await;
    cluster.cli(&create(&format!("box {SIZE}"))).await;
    cluster.cli("update box --cpu 2 --memory 8GiB").await;
    assert_eq!(get(&cluster, "box").await.reservation, Some(resources(100, 2 * GIB)));
    assert_allocated(&cluster, 1_600, 2 * GIB).await;
    assert_shows(&cluster.cli("history box").await, &["reserving 0.1 CPU, 2GiB"]);

    // In full, even a smaller limit needs more than the agent has left.
    cluster.cli("quota delete").await;
    cluster.try_cli("update box --cpu 1").await.failed_saying(&["has at most 500m"]);
    assert_allocated(&cluster, 1_600, 2 * GIB).await;
    cluster.cli("update box --cpu 500m").await;
    assert_eq!(get(&cluster, "box").await.reservation, None);
    assert_allocated(&cluster, 2_000, 8 * GIB).await;
    cluster.terminate_all().await;
    assert_allocated(&cluster, 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_gives_a_warm_instance_the_reservation_of_its_claimer() {
    let cluster = start(1, "simulated", 8).await;
    let wait_warm = async || wait_pool(&cluster, "base", "is full", |pool| pool.ready == 1).await;
    cluster.cli(&format!("quota set {RATIOS}")).await;
    cluster.cli("quota set -n half --cpu-overcommit 2 --memory-overcommit 2").await;
    cluster.cli(&format!("template create base {IMAGE} {SIZE} --warm-min 1 --warm-max 1 -- sleep 600")).await;
    cluster.cli("template share base").await;
    wait_warm().await;
    assert_allocated(&cluster, 50, 512 * MIB).await;

    let mut claimed = Vec::new();
    for (namespace, reservation) in [("half", Some(resources(500, GIB))), ("full", None)] {
        cluster.cli(&format!("create box -n {namespace} --template default/base")).await;
        let reference = v1::SandboxRef { namespace: namespace.to_owned(), ..by_name("box") };
        let sandbox =
            cluster.client().get(reference, v1::ReadOptions::default()).await.unwrap().sandbox.unwrap();
        assert!(sandbox.claimed && sandbox.reservation == reservation, "{sandbox:#?}");
        claimed.push(sandbox.sandbox_id);
        wait_warm().await;
    }
    assert_allocated(&cluster, 50 + 500 + 1_000, 512 * MIB + 3 * GIB).await;

    // The instance is ready, but its agent lacks what this claimer would reserve.
    cluster.try_cli("create more -n full --template default/base").await.failed_saying(&["NO_CAPACITY"]);
    cluster.cli("create box --template base").await;
    assert!(get(&cluster, "box").await.claimed);
    for id in &claimed {
        assert_eq!(cluster.wait_phase(id, v1::Phase::Running).await.generation, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_reserves_in_full_also_in_a_warm_instance() {
    let cluster = start(1, "process", 8).await;
    let size = resources(500, 256 * MIB);
    let submit = async |sandbox: v1::CreateSandboxRequest| {
        let command = vec!["sleep".to_owned(), "600".to_owned()];
        let time_limit = Some(Duration::from_mins(10).try_into().unwrap());
        let task = Some(v1::JobTask { command, time_limit, ..Default::default() });
        let request = v1::SubmitJobRequest { sandbox: Some(sandbox), task, ..Default::default() };
        cluster.client().submit_job(request).await.unwrap();
    };
    cluster.cli(&format!("quota set {RATIOS}")).await;
    submit(v1::CreateSandboxRequest { resources: Some(size), ..Default::default() }).await;
    assert_allocated(&cluster, 500, 256 * MIB).await;

    cluster
        .cli("template create base --cpu 500m --memory 256MiB --warm-min 1 --warm-max 1 -- sleep 600")
        .await;
    wait_pool(&cluster, "base", "is full", |pool| pool.ready == 1).await;
    assert_allocated(&cluster, 525, 320 * MIB).await;
    submit(v1::CreateSandboxRequest { template: "base".to_owned(), ..Default::default() }).await;
    wait_pool(&cluster, "base", "is full again", |pool| pool.ready == 1).await;
    assert_shows(&cluster.cli("history").await, &["claimed"]);
    assert_allocated(&cluster, 1_025, 576 * MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_slots_where_they_are_the_limit() {
    let cluster = start(1, "simulated", 3).await;
    cluster.cli(&format!("quota set {RATIOS}")).await;
    for index in 0..3 {
        cluster.cli(&create(&format!("box-{index} {SIZE}"))).await;
    }
    cluster.try_cli(&create(&format!("more {SIZE}"))).await.failed_saying(&["NO_CAPACITY", "slot"]);
    cluster.cli(&format!("create more {SIZE} {IMAGE} --wait-for-capacity -- sleep 600")).await;
    assert_shows(&cluster.cli("explain more").await, &["--slots"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_ratio_is_rejected_and_changes_nothing() {
    let cluster = start(1, "simulated", 1).await;
    cluster.cli(&format!("quota set {RATIOS}")).await;
    for flag in ["--cpu-overcommit", "--memory-overcommit"] {
        for ratio in ["0.5", "0", "-2", "1001", "many", "NaN", ""] {
            let ended = cluster.try_cli(&format!("quota set {flag}={ratio}")).await;
            assert!(
                ended.code == Some(2) && ended.stderr.contains("1 to 1000"),
                "{flag}={ratio}: {ended:#?}"
            );
        }
    }
    // Another client may not check them.
    for millis in [0, 999, 1_000_001] {
        let cpu = v1::SandboxRules { cpu_overcommit_millis: Some(millis), ..Default::default() };
        let memory = v1::SandboxRules { memory_overcommit_millis: Some(millis), ..Default::default() };
        for rules in [cpu, memory] {
            let request = v1::SetQuotaRequest { rules: Some(rules), ..Default::default() };
            let error = cluster.client().set_quota(request).await.unwrap_err();
            let is_clear =
                error.code() == Some(Code::InvalidArgument) && error.to_string().contains("overcommit");
            assert!(is_clear, "{millis}: {error}");
        }
    }
    assert_shows(&cluster.cli("quota get").await, &["default 20 4"]);
}
