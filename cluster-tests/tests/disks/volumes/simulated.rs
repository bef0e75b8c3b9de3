//! What the control plane knows about volumes. These tests use simulated agents, so they need no root.

use cluster_tests::{Cluster, ClusterOptions, LONG, eventually, run_to_end, scrape};
use sandkeeper_client::v1::{self, EventType};
use tokio::time::timeout;

use super::steps::{
    HOME, MIB, allocated, assert_contains, create, finish, flags, options, sandbox, snapshots, start, volume,
    volumes,
};

async fn start_cluster(nodes: usize) -> Cluster {
    Cluster::start_with(ClusterOptions { nodes, agent_flags: flags("--runtime simulated"), ..options() })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_agree_on_disk_capacity_and_volumes_survive_the_leader() {
    let mut cluster = start_cluster(3).await;
    let capacity = cluster.wait_identical().await;
    assert_eq!(capacity.total.unwrap().disk_bytes, 2_048 * MIB);
    let filter =
        v1::EventFilter { namespace: "default".into(), volume: "one.home".into(), ..Default::default() };
    let mut watch = cluster.client().with_deadline(LONG).watch(capacity.revision + 1, filter);

    let big = "--home --home-size 600MiB";
    let one = create(&cluster, "one", big).await;
    assert_ne!(create(&cluster, "two", big).await.agent_id, one.agent_id);
    assert_eq!(allocated(&cluster).await.disk_bytes, 1_200 * MIB);
    assert_contains(&cluster.cli("capacity").await, &["DISK", "600MiB/1GiB"]);
    for node in &cluster.nodes {
        eventually("the metrics show the volumes", || async {
            let metrics = scrape(&node.http).await?;
            let disk = metrics.get("sandkeeper_capacity_allocated{resource=\"disk_bytes\"}");
            if disk.is_some_and(|disk| *disk as u64 == 1_200 * MIB) {
                Ok(())
            } else {
                Err(format!("{metrics:?}"))
            }
        })
        .await;
    }
    cluster.try_cli(&format!("create three {big} -- true")).await.failed_saying(&["disk"]);
    cluster.cli(&format!("create three {big} --wait-for-capacity -- true")).await;
    assert_contains(&cluster.cli("explain three").await, &["a0", "a1", "disk"]);

    // The new leader completes the stop, and gives the disk space to the pending sandbox.
    let leader = cluster.wait_leader().await;
    cluster.cli("stop one").await;
    cluster.kill_node(leader);
    let three = sandbox(&cluster, "three").await;
    assert_eq!(cluster.wait_phase(&three.sandbox_id, v1::Phase::Running).await.agent_id, one.agent_id);
    assert!(!volume(&cluster, "one.home").await.pinned);
    assert_contains(&cluster.cli("explain one").await, &["stopped", "start one"]);
    cluster.try_cli("start one").await.failed_saying(&["disk"]);
    cluster.cli("terminate two --wait").await;
    assert_ne!(start(&cluster, "one").await.agent_id, one.agent_id);
    cluster.start_node(leader);
    cluster.wait_ready().await;
    assert_eq!(allocated(&cluster).await.disk_bytes, 1_200 * MIB);

    let expected = [
        EventType::VolumeCreated,
        EventType::VolumeAttached,
        EventType::VolumeDetached,
        EventType::VolumeCheckpointed,
        EventType::VolumeUnpinned,
        EventType::VolumeAttached,
    ];
    let mut watched = Vec::new();
    while watched.len() < expected.len() {
        let response = timeout(LONG, watch.next()).await.unwrap_or_else(|_| panic!("{watched:?}")).unwrap();
        watched.extend(response.events.iter().map(v1::Event::r#type));
    }
    assert_eq!(watched, expected);
    let history = cluster.cli("history --volume one.home").await;
    assert_contains(&history, &["one.home created", "one.home checkpointed", "one.home unpinned"]);
    assert_contains(&cluster.cli("history one").await, &["stopped", "start requested", "one.home attached"]);

    cluster.stop_node(leader);
    let inspected = run_to_end(["inspect", cluster.nodes[leader].data_dir.to_str().unwrap()]).await;
    assert_contains(&inspected.stdout, &["one.home", "three.home"]);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_gets_a_clear_error_and_changes_nothing() {
    let cluster = start_cluster(1).await;
    cluster.cli("volume create data --size 64MiB").await;
    cluster.cli("volume create free --size 64MiB").await;
    create(&cluster, "db", "--volume data:/data").await;
    cluster.cli("volume snapshot create golden --volume data").await;
    cluster.cli("volume create clone --from golden").await;
    create(&cluster, "dev", HOME).await;
    cluster.cli("stop dev --wait").await;
    let state = async || {
        let sandboxes = cluster.client().list(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes;
        let volumes: Vec<_> =
            volumes(&cluster).await.into_iter().map(|one| (one.name, one.revision)).collect();
        (sandboxes, volumes, snapshots(&cluster).await, allocated(&cluster).await)
    };
    let before = state().await;

    let cases: &[(&str, &[&str])] = &[
        ("create x --volume data:/data -- true", &["data", "db"]),
        ("create x --volume data:/data:ro -- true", &["data", "db"]),
        ("create x --volume free:/a --volume data:/b --home -- true", &["data", "db"]),
        ("create x --volume dev.home:/data -- true", &["must be a named volume"]),
        ("create x --volume missing:/data -- true", &["missing"]),
        ("create x --volume free:/a --volume free:/b -- true", &["free"]),
        ("create x --volume free:/a --volume clone:/a -- true", &["/a"]),
        ("create x --volume free:/data/../etc -- true", &[".."]),
        ("create x --volume free:/proc -- true", &["/proc"]),
        ("create x --volume free:/proc/sys -- true", &["/proc"]),
        ("create x --volume free://proc -- true", &["path"]),
        ("create x --volume free:/ -- true", &["path"]),
        ("create x --volume free:relative -- true", &["absolute"]),
        ("create x --volume free:/home/agent --home -- true", &["/home/agent"]),
        ("create x --home-from missing -- true", &["missing"]),
        ("create x --home-from golden --home-size 16MiB -- true", &["golden"]),
        ("create x --disk 64MiB -- true", &["image"]),
        ("volume create data", &["data", "exists"]),
        ("volume create Data", &["name"]),
        ("volume create x --size 1KiB", &["16"]),
        ("volume create x --from missing", &["missing"]),
        ("volume delete data", &["data", "db"]),
        ("volume delete dev.home", &["dev"]),
        ("volume resize free --size 32MiB", &["free", "shrink"]),
        ("volume resize data --size 128MiB", &["data", "db"]),
        ("volume unpin data --force", &["data", "db"]),
        ("volume snapshot create golden --volume free", &["golden", "exists"]),
        ("volume snapshot create x --volume free --ready 1000", &["32"]),
        ("volume snapshot delete golden", &["golden", "clone"]),
        ("fork db x", &["db"]),
        ("fork dev db", &["db"]),
        ("start missing", &["missing"]),
    ];
    for (command, parts) in cases {
        let ended = cluster.try_cli(command).await;
        let clear =
            ended.stderr.starts_with("error: ") && parts.iter().all(|part| ended.stderr.contains(part));
        assert!(matches!(ended.code, Some(1 | 2)) && clear, "{command} must fail with {parts:?}: {ended:#?}");
    }
    assert_eq!(state().await, before);
    finish(&cluster).await;
}
