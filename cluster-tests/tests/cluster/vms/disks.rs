//! The disks of virtual machines.

use test_containerd::Archive;

use super::harness::{VM, VmCluster, options};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn a_disk_keeps_its_image_when_the_tag_moves() {
    let cluster = VmCluster::start(options(1)).await;
    cluster.cli(&format!("create box {VM} --disk 16MiB --grace 0s --mode strong -- exec sleep 600")).await;
    cluster.cli("exec box -- echo kept >/note; sync").await;
    cluster.cli("stop box --wait").await;
    let newer =
        Archive::busybox().with_file("etc/newer", b"newer").write(&cluster.folder().join("newer.tar"));
    cluster.containerds[0].import(&newer);
    assert_eq!(cluster.cli(&format!("run {VM} -- cat /etc/newer")).await, "newer");
    cluster.cli("start box --wait").await;
    assert_eq!(cluster.cli("exec box -- test ! -e /etc/newer && cat /note").await, "kept\n");
}
