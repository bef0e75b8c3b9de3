//! Virtual machines whose volumes are full.

use super::harness::{VM, VmCluster, options};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn a_machine_boots_from_full_volumes_and_can_free_them() {
    let cluster = VmCluster::start(options(1)).await;
    let volumes = "--disk 16MiB --home-size 16MiB --grace 0s";
    cluster.cli(&format!("create box {VM} {volumes} --mode strong -- exec sleep 600")).await;
    // Only the disk's reserve can provide inodes now.
    cluster.cli("exec box -- rm -f /etc/hosts /etc/hostname /etc/resolv.conf /etc/mtab").await;
    cluster.fill_volumes("box", "/tmp /home/agent").await;
    cluster.cli("stop box").await;
    cluster.cli("start box --wait").await;
    cluster.cli("exec box -- rm -r /tmp/junk ~/junk && echo x > /tmp/new && echo x > ~/new").await;
}
