//! Container engines in a guest, and the kernel modules that they need.

use std::time::Duration;

use cluster_tests::Cluster;
use test_ports::Ports;

use super::harness::{VM, VmCluster, options, qemu_flags};
use crate::builds::harness::{DEBIAN, docker_root, pack};

/// Runs a command that may take minutes under emulation.
async fn slowly(cluster: &Cluster, line: &str) {
    let mut command = tokio::process::Command::from(cluster.admin_command(line));
    let ended = tokio::time::timeout(Duration::from_secs(900), command.kill_on_drop(true).output()).await;
    let ended = ended.expect(line).unwrap();
    assert!(ended.status.success(), "{line}: {ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn a_restored_guest_loads_modules_on_demand() {
    let cluster = VmCluster::start(options(1)).await;
    cluster
        .cli(&format!("create box {VM} --nesting --disk 64MiB --grace 0s --mode strong -- sleep 600"))
        .await;
    let loaded = async || {
        let modules = cluster.cli("exec box -- cat /proc/modules").await;
        ["bridge ", "fuse ", "veth "].map(|name| modules.lines().any(|line| line.starts_with(name)))
    };
    assert_eq!(loaded().await, [false; 3]);
    cluster.cli("suspend box").await;
    cluster.cli("resume box").await;
    cluster.cli("exec box -- ip link add name br0 type bridge && true < /dev/fuse && modprobe veth").await;
    assert_eq!(loaded().await, [true; 3]);

    // An engine's storage persists, and does not hide files that are already in its place.
    cluster
        .cli("exec box -- cd /var/lib && umount containers && echo a > docker/a && echo b > containers/b")
        .await;
    cluster.cli("stop box --wait").await;
    cluster.cli("start box --wait").await;
    assert_eq!(cluster.cli("exec box -- cat /var/lib/docker/a /var/lib/containers/b").await, "a\nb\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, debootstrap, busybox and QEMU"]
async fn docker_compose_podman_and_fuse_work_with_default_settings() {
    let mut cluster = Cluster::prepare(options(1)).await;
    cluster.agents[0].flags.extend(qemu_flags());
    let (archive, data_dir) = (pack(&docker_root(), cluster.folder()), cluster.agents[0].data_dir.clone());
    slowly(&cluster, &format!("agent image import {} --data-dir {}", archive.display(), data_dir.display()))
        .await;
    cluster.start_all().await;
    let port = Ports::consecutive(1);
    let address = port.socket(0);
    let flags = format!("--image {DEBIAN} --memory 1GiB --port {}:8080 --grace 0s", address.port());
    slowly(&cluster, &format!("create box {flags} -- sleep 3600")).await;
    slowly(&cluster, "wait box --for running --deadline 10m").await;
    cluster
        .cli(concat!("cp ", env!("CARGO_MANIFEST_DIR"), "/tests/scripts/nesting/engines.sh box:/engines.sh"))
        .await;
    slowly(&cluster, "exec box -- bash /engines.sh docker compose podman fuse").await;
    let mut curl = tokio::process::Command::new("curl");
    let page = curl.args(["-sS", "--max-time", "60"]).arg(address.to_string()).output().await.unwrap();
    assert_eq!(page.stdout, b"hello\n", "{page:?}");
}
