//! The images and containers of release 0.4.0, which has no indexes, beside those that are loaded on demand.

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, binary, eventually};
use test_containerd::Archive;
use test_networks::alone;

use crate::cluster_version::wait_newest;
use crate::release;

async fn start(cluster: &Cluster, name: &str, image: &str) {
    cluster.cli(&format!("create {name} --mode strong --image localhost:1/{image} -- sleep 3600")).await;
}

async fn assert_reads(cluster: &Cluster, name: &str, expected: &str) {
    eventually("the container is reachable", || async {
        let ended = cluster.try_cli(&format!("exec {name} -- cat /root/note")).await;
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
    assert_eq!(cluster.cli(&format!("exec {name} -- cat /root/note")).await, expected);
}

#[test]
#[ignore = "needs root, crun and busybox; builds the release from git history"]
fn images_and_containers_of_the_fifth_release_work_and_get_indexes() {
    // The builds may need the network.
    let released = release::FIFTH.binary();
    binary();
    alone(async move || {
        let options = ClusterOptions {
            nodes: 1,
            agents: 1,
            agent_flags: vec!["--runtime=oci".to_owned()],
            volumes: Some(VolumeOptions::default()),
            ..ClusterOptions::default()
        };
        let mut cluster = Cluster::prepare(options).await;
        cluster.set_binary(&released);
        cluster.start_all().await;
        for name in ["used", "unused"] {
            let image = Archive::busybox().with_file("root/note", name.as_bytes());
            let archive =
                image.named(&format!("localhost:1/{name}:1")).write(&cluster.folder().join("image.tar"));
            cluster.cli(&format!("image import {}", archive.display())).await;
        }
        start(&cluster, "old", "used:1").await;

        cluster.set_binary(binary());
        cluster.stop_agent(0);
        cluster.start_agent(0);
        // The control node does not know indexes yet.
        assert_reads(&cluster, "old", "used").await;
        start(&cluster, "between", "used:1").await;
        cluster.stop_node(0);
        cluster.server_flags().push("--index-agents=*".to_owned());
        cluster.start_node(0);
        wait_newest(&cluster).await;
        eventually("both images have an index", || async {
            let listed = cluster.cli("image list").await;
            if listed.matches("ready").count() == 2 { Ok(()) } else { Err(listed) }
        })
        .await;
        start(&cluster, "again", "used:1").await;
        start(&cluster, "new", "unused:1").await;
        assert!(cluster.cli("explain new").await.contains("loaded on demand"));
        for (name, expected) in [("old", "used"), ("between", "used"), ("again", "used"), ("new", "unused")] {
            assert_reads(&cluster, name, expected).await;
            cluster.cli(&format!("terminate {name} --grace 0s --wait")).await;
        }
    });
}
