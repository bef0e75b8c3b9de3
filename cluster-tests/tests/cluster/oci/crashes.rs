//! An agent that is killed during starts and pulls leaves nothing behind.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_tests::blocking::eventually_every;
use cluster_tests::{Cluster, ClusterOptions, eventually, shell};
use sandkeeper_client::v1;
use test_containerd::{Archive, Containerd, Registry};
use test_networks::alone;

use super::processes_with;

/// What appears in the agent's data directory at each step of a pull and a start. `*` stands for any one name.
const STEPS: [&str; 11] = [
    "images/partial/*",
    "images/tmp/*/fs/bin",
    "images/layers/*",
    "sandboxes/*",
    "network/*/network.json",
    "sandboxes/*/config.json",
    "network/*/forwarder.lock",
    "sandboxes/*/spec.json",
    "sandboxes/*/shim.json",
    "sandboxes/*/state",
    STARTED,
];
const STARTED: &str = "sandboxes/*/first.json";

fn exists(dir: &Path, pattern: &str) -> bool {
    let (parent, rest) = pattern.split_once("/*").unwrap();
    let mut entries = fs::read_dir(dir.join(parent)).into_iter().flatten().flatten();
    entries.any(|entry| rest.is_empty() || entry.path().join(&rest[1..]).exists())
}

#[test]
#[ignore = "needs root, crun, containerd and docker-registry"]
fn an_agent_that_is_killed_at_each_step_leaves_nothing() {
    alone(async || {
        let registry = Registry::anonymous();
        let image = registry.push(&Containerd::new(), &Archive::busybox(), "app:1");
        let agent_flags = vec!["--runtime=oci".to_owned()];
        let mut cluster = Cluster::start_with(ClusterOptions {
            nodes: 1,
            agents: 1,
            agent_flags,
            ..ClusterOptions::default()
        })
        .await;
        let dir = cluster.agents[0].data_dir.clone();
        for step in STEPS {
            let request = v1::CreateSandboxRequest {
                image: image.clone(),
                exposed_ports: vec![80],
                ..shell("a", "exec sleep 600")
            };
            let id = cluster.client().create(request).await.unwrap().sandbox.unwrap().sandbox_id;
            eventually_every(Duration::from_micros(50), &format!("{step} appears"), || {
                exists(&dir, step) || exists(&dir, STARTED)
            });
            cluster.kill_agent(0);
            cluster.start_agent(0);
            cluster.wait_phase(&id, v1::Phase::Running).await;
            eventually("the workload runs exactly once", || async {
                let found = processes_with(&id);
                if found.iter().filter(|(name, _)| name == "sleep").count() == 1 {
                    Ok(())
                } else {
                    Err(format!("{step}: {found:?}"))
                }
            })
            .await;

            cluster.terminate_all().await;
            cluster.cli(&format!("agent image remove {image} --data-dir {}", dir.display())).await;
            assert_eq!(processes_with(&id), [], "{step}");
            let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
            assert!(!mounts.contains(&id) && !mounts.contains(dir.to_str().unwrap()), "{step}: {mounts}");
            let groups = Command::new("find").args(["/sys/fs/cgroup", "-name", &id]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&groups.stdout), "", "{step}");
            for left in ["sandboxes/*", "work/*", "network/*", "images/tmp/*", "images/layers/*"] {
                assert!(!exists(&dir, left), "{step}: {left}");
            }
        }
    });
}
