//! Measures saves and resumes of containers.

use cluster_tests::{Cluster, eventually};
use sandkeeper_client::v1;
use test_networks::alone;

use super::saved::options;
use crate::builds::harness::{BASE, start};
use crate::gateway::latency::{report, seconds};

const ROUNDS: usize = 7;

#[test]
#[ignore = "a measurement"]
fn measure_save_and_resume_latency() {
    alone(async || {
        let cluster = start(options(1, 2)).await;
        for mebibytes in [1, 512] {
            println!("With {mebibytes} MiB of random memory");
            measure(&cluster, mebibytes).await;
        }
    });
}

async fn measure(cluster: &Cluster, mebibytes: u32) {
    let spec = format!("--image {BASE} --memory 1GiB --grace 0s --mode strong");
    // `dd` fills its buffer, and then blocks on the pipe.
    let script = format!(
        "dd if=/dev/urandom bs={mebibytes}M count=1 iflag=fullblock | {{ head -c 1 >/tmp/full; exec sleep 86400; }}"
    );
    cluster.cli(&format!("create box {spec} --save-memory -- {script}")).await;
    cluster.cli("exec box -- until test -s /tmp/full; do sleep 0.1; done").await;

    let mut starts = Vec::new();
    let mut saves = Vec::new();
    let mut uploads = Vec::new();
    let mut resumes = Vec::new();
    let mut moves = Vec::new();
    for _ in 0..ROUNDS {
        starts.push(until_usable(cluster, &format!("create new {spec} -- exec sleep 86400"), "new").await);
        cluster.cli("terminate new --wait").await;

        saves.push(seconds(suspend(cluster)).await);
        uploads.push(seconds(until_uploaded(cluster)).await);
        resumes.push(until_usable(cluster, "resume box", "box").await);

        let agent = agent_of(cluster).await;
        suspend(cluster).await;
        until_uploaded(cluster).await;
        cluster.cli(&format!("agents cordon {agent}")).await;
        moves.push(until_usable(cluster, "resume box", "box").await);
        cluster.cli(&format!("agents uncordon {agent}")).await;
        assert_ne!(agent_of(cluster).await, agent);
    }
    cluster.cli("exec box -- pidof dd").await;
    report("Start of a new container", starts);
    report("Save", saves);
    report("Upload after the save", uploads);
    report("Resume on the same agent", resumes);
    report("Resume on another agent", moves);
    cluster.cli("terminate box --wait").await;
}

/// The seconds from the start of a command until a first command has run in its sandbox.
async fn until_usable(cluster: &Cluster, command: &str, name: &str) -> f64 {
    seconds(async {
        cluster.cli(command).await;
        cluster.cli(&format!("exec {name} -- true")).await;
    })
    .await
}

async fn suspend(cluster: &Cluster) {
    let printed = cluster.cli("suspend box").await;
    assert!(printed.contains("SUSPENDED(saved)"), "{printed}");
}

async fn until_uploaded(cluster: &Cluster) {
    eventually("the memory is uploaded", || async {
        let volumes = cluster.client().list_volumes(v1::ListVolumesRequest::default()).await.unwrap().volumes;
        volumes.iter().all(|volume| !volume.pinned).then_some(()).ok_or("a volume is pinned".to_owned())
    })
    .await;
}

async fn agent_of(cluster: &Cluster) -> String {
    let printed: serde_json::Value = serde_json::from_str(&cluster.cli("get box -o json").await).unwrap();
    printed["sandbox"]["agent_id"].as_str().unwrap().to_owned()
}
