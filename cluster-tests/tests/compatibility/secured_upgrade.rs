//! Upgrades a secured cluster with the keys, the supervisor and the saved containers of an earlier release.

use std::fs;
use std::path::Path;

use cluster_tests::{CLUSTER_NAME, Cluster, ClusterOptions, Security, VolumeOptions, binary, eventually};
use sandkeeper_pki::Authority;
use test_containerd::Archive;
use test_networks::alone;

use crate::cli::{flags, run, text};
use crate::cluster_version::wait_newest;
use crate::release::{self, Release};

const IMAGE: &str = "localhost:1/busybox:1";
const SECRET: &str = "value-of-the-secret";
/// Responds with a count, which only its memory has.
const COUNTER: &str =
    "mkfifo /tmp/in /tmp/out; while read -r _ </tmp/in; do echo $((n += 1)) >/tmp/out; done";

#[test]
#[ignore = "needs root, loop devices, criu, crun and busybox; builds the release from git history"]
fn secured_upgrade_from_the_fourth_release() {
    upgrade_from(release::FOURTH);
}

#[test]
#[ignore = "needs root, loop devices, criu, crun and busybox; builds the release from git history"]
fn secured_upgrade_from_the_fifth_release() {
    upgrade_from(release::FIFTH);
}

fn upgrade_from(release: Release) {
    // The builds may need the network.
    let released = release.binary();
    binary();
    alone(async move || {
        let mut cluster = Cluster::prepare(ClusterOptions {
            agents: 1,
            agent_flags: flags("--runtime oci --allow-save-memory"),
            server_flags: flags("--lost-after 1m"),
            volumes: Some(VolumeOptions { disk_bytes: 200 << 30, ..VolumeOptions::default() }),
            security: Security::Secured,
            ..ClusterOptions::default()
        })
        .await;
        replace_keys(&mut cluster, &released).await;
        cluster.set_binary(&released);
        cluster.start_all().await;
        cluster.import(&Archive::busybox().named(IMAGE)).await;
        for name in ["saved", "running"] {
            let own = format!("--image {IMAGE} --save-memory --secret-env KEY={SECRET} --mode strong");
            cluster.cli(&format!("create {name} {own} -- {COUNTER}")).await;
            assert_eq!(count(&cluster, name).await, 1);
        }
        save(&cluster, "saved").await;

        let mut expected = 2..;
        for node in 0..3 {
            cluster.set_binary(binary());
            cluster.stop_node(node);
            cluster.start_node(node);
            // Each of the command lines talks to nodes of both releases, and each of those leads the others.
            for (program, leader) in [(binary(), node), (&released, (node + 1) % 3)] {
                cluster.set_binary(program);
                cluster.wait_ready().await;
                cluster.make_leader(leader).await;
                assert_eq!(Some(count(&cluster, "running").await), expected.next());
                cluster.cli("cluster verify").await;
            }
        }
        cluster.set_binary(binary());
        cluster.stop_agent(0);
        // The agent offers them as soon as the cluster version allows.
        cluster.attach_devices(0);
        cluster.start_agent(0);
        cluster.wait_ready().await;
        assert_eq!(wait_newest(&cluster).await, u64::from(sandkeeper_statemachine::CLUSTER_VERSION));

        cluster.cli("activity running --delete").await;
        assert_eq!(Some(count(&cluster, "running").await), expected.next());
        save(&cluster, "running").await;
        for (name, next) in [("saved", 2), ("running", expected.start)] {
            cluster.cli(&format!("resume {name} --deadline 55s")).await;
            assert_eq!(count(&cluster, name).await, next);
        }
        let activity = cluster.cli("activity running --full").await;
        assert!(activity.contains("[redacted]") && !activity.contains(SECRET), "{activity}");
        cluster.cli("quota set --cpu-overcommit 20 --devices 1").await;
        eventually("a container gets a GPU", || async {
            let ended = cluster
                .try_cli(&format!("run --image {IMAGE} --cpu 1 --gpus 1 -- head -n1 /dev/nvidia0"))
                .await;
            if ended.stdout == "nvidia0\n" { Ok(()) } else { Err(format!("{ended:?}")) }
        })
        .await;
        cluster.assert_nobody_diverged();
        cluster.terminate_all().await;
    });
}

/// Gives the nodes and the agent keys of the release. The test's own clients get new keys from the release's CA.
async fn replace_keys(cluster: &mut Cluster, released: &Path) {
    let dir = cluster.folder().join("released-ca");
    let nodes: Vec<_> = cluster.nodes.iter().map(|node| format!("--node={}=127.0.0.1", node.name)).collect();
    let mut init = vec!["tls", "init", text(&dir), "--cluster", CLUSTER_NAME];
    init.extend(nodes.iter().map(String::as_str));
    run(released, &init).await;
    run(released, &["tls", "issue", text(&dir), "agent/a0"]).await;
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    cluster.replace_authority(Authority::from_pem(&read("ca/1/root.crt"), &read("ca/1/root.key")).unwrap());
    let of_nodes = (0..nodes.len())
        .map(|node| (format!("node/{}", cluster.nodes[node].name), cluster.tls_dir_of_node(node)));
    for (identity, target) in of_nodes.chain([("agent/a0".to_owned(), cluster.tls_dir_of_agent(0))]) {
        for file in fs::read_dir(dir.join(identity)).unwrap().flatten() {
            fs::copy(file.path(), target.join(file.file_name())).unwrap();
        }
    }
}

/// The next count. It also checks that the sandbox has its secret.
async fn count(cluster: &Cluster, name: &str) -> u32 {
    let script = "until [ -p /tmp/out ]; do usleep 10000; done; echo >/tmp/in; echo $KEY $(cat /tmp/out)";
    let output = cluster.cli(&format!("exec {name} --deadline 55s -- {script}")).await;
    output.strip_prefix(SECRET).unwrap().trim().parse().unwrap()
}

async fn save(cluster: &Cluster, name: &str) {
    cluster.cli(&format!("suspend {name} --deadline 55s")).await;
    eventually("the memory is in the store", || async {
        let volumes = cluster.cli("volume list").await;
        let is_stored = volumes.lines().any(|line| line.starts_with(name) && line.contains("DETACHED"));
        if is_stored { Ok(()) } else { Err(volumes) }
    })
    .await;
}
