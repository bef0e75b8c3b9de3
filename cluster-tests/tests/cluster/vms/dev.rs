//! Virtual machines across two runs of `dev --data-dir`.

use std::fs;

use cluster_tests::{Cluster, ClusterOptions, Process, by_name, command_of, eventually};
use sandkeeper_client::v1;
use test_containerd::Containerd;
use test_ports::Ports;

use super::harness::{VM, runtime_flags, wait_for_memory_snapshot};

/// Starts `dev` in place of the cluster's only node.
async fn start_dev(cluster: &mut Cluster, containerd: &Containerd, ports: &Ports) {
    let log = cluster.folder().join("dev.log");
    fs::write(&log, "").unwrap();
    let mut dev = command_of(cluster.binary());
    dev.args(["dev", "--nodes=1", "--agents=1", "--disk=32GiB"]).args(runtime_flags(containerd));
    dev.arg(format!("--base-port={}", ports.socket(0).port()));
    dev.arg("--data-dir").arg(cluster.folder().join("dev"));
    cluster.nodes[0].api = ports.socket(0).to_string();
    cluster.nodes[0].process = Some(Process::start(dev, &log));
    eventually("`dev` is ready", || async {
        let printed = fs::read_to_string(&log).unwrap();
        if printed.contains("Ready in") { Ok(()) } else { Err(printed) }
    })
    .await;
}

fn end_dev(cluster: &mut Cluster) {
    let code = cluster.nodes[0].process.take().unwrap().terminate();
    let printed = fs::read_to_string(cluster.folder().join("dev.log")).unwrap();
    assert!(code == Some(0) && !printed.contains("cannot terminate"), "{code:?}: {printed}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn ending_dev_keeps_saved_memory_and_does_not_wait_for_a_memory_snapshot() {
    let (containerd, ports) = (Containerd::busybox(), Ports::consecutive(10));
    let mut cluster =
        Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, ..ClusterOptions::default() }).await;
    start_dev(&mut cluster, &containerd, &ports).await;
    cluster.cli(&format!("template create base {VM} --home-size 16MiB --grace 0s -- exec sleep 600")).await;
    wait_for_memory_snapshot(&cluster, "base").await;
    let names = ["saved", "saving"];
    for name in names {
        cluster.cli(&format!("create {name} --template base")).await;
        cluster.cli(&format!("exec {name} -- echo {name} > /dev/shm/note")).await;
    }
    cluster.cli("suspend saved").await;
    // Unlike the command line, this call does not wait for the save.
    let suspend = v1::SuspendSandboxRequest { r#ref: Some(by_name("saving")), ..Default::default() };
    cluster.client().suspend(suspend).await.unwrap();
    end_dev(&mut cluster);

    start_dev(&mut cluster, &containerd, &ports).await;
    for name in names {
        cluster.cli(&format!("resume {name}")).await;
        assert_eq!(cluster.cli(&format!("exec {name} -- cat /dev/shm/note")).await.trim(), name);
    }
    end_dev(&mut cluster);
}
