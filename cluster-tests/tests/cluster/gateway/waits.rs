//! E2B's creates and resumes, and jobs, wait for capacity and quota.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, by_id, eventually_for, scrape};
use sandkeeper_client::v1::{self, Phase};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::harness::{Containers, Gateways, Http, Reply};

const FOR_CAPACITY: &str = r#"pool_waiting{pool="default",resource="slots"}"#;
const FOR_MEMORY: &str = r#"pool_waiting{pool="default",resource="memory_bytes"}"#;
const FOR_QUOTA: &str = "sandboxes_waiting_for_quota";
const EMPTY: &str = r#"pool_empty_agents{pool="default"}"#;

/// An agent with one slot, and a gateway with this flag.
async fn start(flag: &str) -> (Cluster, Gateways, Http) {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, slots: 1, ..Default::default() }).await;
    cluster.cli("template create base --memory 64MiB --grace 0s -- exec sleep 600").await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    gateways.flags[0].push(flag.to_owned());
    gateways.restart(0).await;
    let http = gateways.http(0);
    (cluster, gateways, http)
}

async fn wait_metric(cluster: &Cluster, name: &str, value: u64) {
    eventually_for(Duration::from_secs(90), name, || async {
        let found = scrape(&cluster.nodes[0].http).await?[&format!("sandkeeper_{name}")] as u64;
        if found == value { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
}

/// Aborting the task disconnects.
fn post(http: &Http, path: &str, body: &Value) -> JoinHandle<Reply> {
    tokio::spawn(Reply::to(http.json_request("POST", path, body)))
}

fn create(http: &Http, template: &str) -> JoinHandle<Reply> {
    post(http, "/sandboxes", &json!({"templateID": template, "timeout": 600}))
}

async fn id_of(create: JoinHandle<Reply>) -> String {
    create.await.unwrap().json(201)["sandboxID"].as_str().unwrap().to_owned()
}

async fn kill(http: &Http, id: &str) {
    assert_eq!(http.delete(&format!("/sandboxes/{id}")).await.status, 204);
}

async fn assert_confirmed(cluster: &Cluster, id: &str) {
    let sandbox = cluster.wait_phase(id, Phase::Running).await;
    let lifetime = (sandbox.expire_time - sandbox.create_timestamp) / 1_000_000_000;
    assert!(!sandbox.provisional && (600..650).contains(&lifetime), "{sandbox:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_create_waits_for_capacity_and_quota_and_leaves_room_for_kills() {
    let (cluster, _gateways, http) = start("--max-requests=16").await;
    wait_metric(&cluster, EMPTY, 1).await;
    let mut running = id_of(create(&http, "base")).await;
    wait_metric(&cluster, EMPTY, 0).await;
    for (quota, metric, demand) in [(9, FOR_CAPACITY, 64 << 20), (1, FOR_QUOTA, 0)] {
        cluster.cli(&format!("quota set --sandboxes {quota}")).await;
        let huge = http.post("/sandboxes", &json!({"templateID": "base", "cpuCount": 999})).await;
        assert!(huge.status == 400 && !huge.text.contains("waited"), "{huge:?}");
        let waiting = create(&http, "base");
        wait_metric(&cluster, metric, 1).await;
        wait_metric(&cluster, FOR_MEMORY, demand).await;
        let surplus = create(&http, "base").await.unwrap();
        assert!(surplus.status == 429 && surplus.text.contains("max_requests"), "{surplus:?}");
        kill(&http, &running).await;
        running = id_of(waiting).await;
        assert_confirmed(&cluster, &running).await;
    }
    cluster.terminate_all().await;
}

/// The SDKs repeat a 429 until their own timeout, which would hide the reason.
#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_says_whether_a_retry_can_help() {
    let (cluster, _gateways, http) = start("--e2b-queue-timeout=1s").await;
    id_of(create(&http, "base")).await;
    let full = create(&http, "base").await.unwrap();
    assert!(full.status == 429 && full.text.contains("no agent has room"), "{full:?}");
    assert_eq!(full.header("should-retry"), "false");

    cluster.cli(&format!("agents cordon {}", cluster.agents[0].name)).await;
    let huge = http.post("/sandboxes", &json!({"templateID": "base", "cpuCount": 999})).await;
    assert_eq!(huge.status, 400, "{huge:?}");

    cluster.cli("quota set --memory 32MiB").await;
    let beyond = create(&http, "base").await.unwrap();
    assert!(beyond.status == 400 && beyond.text.contains("quota"), "{beyond:?}");
    cluster.cli("quota set --memory 1GiB --max-ttl 1m").await;
    // A gateway remembers a namespace's rules briefly.
    cluster_tests::eventually("the error has E2B's words", || async {
        let long = create(&http, "base").await.unwrap();
        assert_eq!(long.status, 400);
        if long.text.contains("Timeout cannot be greater than") { Ok(()) } else { Err(long.text) }
    })
    .await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_undone_when_its_client_disconnects() {
    let (cluster, _gateways, http) = start("--e2b-queue-timeout=1h").await;
    let paused = id_of(create(&http, "base")).await;
    cluster
        .client()
        .stop(v1::StopSandboxRequest { r#ref: Some(by_id(&paused)), ..Default::default() })
        .await
        .unwrap();
    let running = id_of(create(&http, "base")).await;
    cluster.cli("quota set --memory 64MiB").await;
    let resume = || post(&http, &format!("/sandboxes/{paused}/connect"), &json!({}));
    let abandoned = [create(&http, "base"), resume()];
    wait_metric(&cluster, FOR_QUOTA, 2).await;
    abandoned.iter().for_each(JoinHandle::abort);
    wait_metric(&cluster, FOR_QUOTA, 0).await;
    cluster.wait_phase(&paused, Phase::Stopped).await;

    let resumed = resume();
    wait_metric(&cluster, FOR_QUOTA, 1).await;
    kill(&http, &running).await;
    assert_eq!(id_of(resumed).await, paused);
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_create_that_waits_in_vain_can_be_repeated_with_its_key() {
    let (cluster, _gateways, http) = start("--e2b-queue-timeout=300ms").await;
    let running = id_of(create(&http, "base")).await;
    let keyed = || {
        Reply::to(
            http.json_request("POST", "/sandboxes", &json!({"templateID": "base"}))
                .header("idempotency-key", "trial"),
        )
    };
    let late = keyed().await;
    assert!(late.json(429)["reason"] == "NO_CAPACITY" && late.text.contains("e2b_queue_timeout"), "{late:?}");
    kill(&http, &running).await;
    wait_metric(&cluster, EMPTY, 1).await;
    keyed().await.json(201);
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_wait_until_their_quota_is_raised() {
    let (cluster, _gateways, http) = start("--e2b-queue-timeout=0s").await;
    cluster.cli("quota set --sandboxes 1").await;
    cluster.cli("create elsewhere --pool none --wait-for-capacity -- true").await;
    wait_metric(&cluster, r#"pool_waiting{pool="_other",resource="slots"}"#, 1).await;
    assert_eq!(create(&http, "base").await.unwrap().json(429)["reason"], "QUOTA_EXCEEDED");
    let jobs = [(); 3].map(|()| post(&http, "/sandbox/reserve?wait=true", &json!({"command": "echo done"})));
    wait_metric(&cluster, FOR_QUOTA, 3).await;
    cluster.cli("quota set --sandboxes 2").await;
    for job in jobs {
        assert_eq!(job.await.unwrap().json(200)["stdout"], "done\n");
    }
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun and bash-static"]
async fn a_create_from_a_snapshot_waits_and_a_dead_gateway_leaves_no_disk() {
    let Containers { cluster, gateways, .. } = &mut Containers::start().await;
    cluster.cli("template update base --disk 32MiB --memory 64MiB --warm-min 0 --warm-max 0").await;
    let http = gateways.http(0);
    let source = id_of(create(&http, "base")).await;
    http.post(&format!("/sandboxes/{source}/snapshots"), &json!({"name": "saved"})).await.json(201);
    cluster.cli("quota set --memory 64MiB").await;
    let waiting = create(&http, "saved");
    wait_metric(cluster, FOR_QUOTA, 1).await;
    kill(&http, &source).await;
    let copy = id_of(waiting).await;
    assert_confirmed(cluster, &copy).await;

    let orphan =
        tokio::spawn(Reply::try_to(http.json_request("POST", "/sandboxes", &json!({"templateID": "base"}))));
    wait_metric(cluster, FOR_QUOTA, 1).await;
    gateways.kill(0);
    orphan.await.unwrap().unwrap_err();
    cluster.cli("quota delete -n default").await;
    cluster.cli(&format!("terminate --id {copy} --grace 0s")).await;
    wait_metric(cluster, FOR_QUOTA, 0).await;
    wait_metric(cluster, r#"capacity_allocated{resource="slots"}"#, 0).await;
    let volumes = cluster.cli("volume list").await;
    assert_eq!(
        volumes.lines().filter(|line| line.contains(".disk")).count(),
        1,
        "only the snapshot is left: {volumes}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn a_fork_waits_for_capacity() {
    let options = ClusterOptions { nodes: 1, agents: 1, slots: 3, ..Default::default() };
    let containers = Containers::start_with(options, 1).await;
    let http = containers.gateways.http(0);
    let source = id_of(create(&http, "base")).await;
    let others = [id_of(create(&http, "base")).await, id_of(create(&http, "base")).await];
    let fork = post(&http, &format!("/sandboxes/{source}/fork"), &json!({"timeout": 600, "count": 2}));
    wait_metric(&containers.cluster, FOR_CAPACITY, 2).await;
    let freed = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as i64;
    for other in others {
        kill(&http, &other).await;
    }
    let forks = fork.await.unwrap().json(201);
    for fork in [&forks[0], &forks[1]] {
        let id = fork["sandbox"]["sandboxID"].as_str().unwrap_or_else(|| panic!("{forks}"));
        let sandbox = containers.cluster.wait_phase(id, Phase::Running).await;
        let lifetime = (sandbox.expire_time - freed) / 1_000_000_000;
        assert!(!sandbox.provisional && (600..640).contains(&lifetime), "{sandbox:?}");
    }
}
