//! Homes, disks and named volumes in containers.

use std::fs;

use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use test_containerd::{Archive, BUSYBOX, Containerd};

use super::life_cycle::follow_first_steps;
use super::steps::{FILE, HOME, create, exec, finish, flags, options, read, start, volumes, write};

/// A file in the container's writable layer.
const INSTALLED: &str = "/tmp/installed";

/// Imports a version of an image whose user is not root.
fn import(containerd: &Containerd, version: &str) {
    let image = Archive::busybox()
        .with_config(json!({ "User": "app", "Env": ["PATH=/bin"] }))
        .with_file("etc/version", version.as_bytes());
    containerd.import(&image.write(&containerd.folder().join("image.tar")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd and busybox"]
async fn a_container_keeps_its_home_and_disk_through_stop_update_drain_and_fork() {
    let mut containerds = [Containerd::new(), Containerd::new()];
    let mut cluster = Cluster::prepare(options()).await;
    containerds[0].share(cluster.folder());
    // A containerd sees the shared mounts that exist when it starts.
    containerds[1].restart();
    for (index, containerd) in containerds.iter().enumerate() {
        import(containerd, "1");
        let runtime = format!("--runtime containerd --containerd-address {}", containerd.address().display());
        cluster.agents[index].flags.extend(flags(&runtime));
    }
    cluster.start_all().await;
    let image = format!("--image {BUSYBOX} --network none");
    create(&cluster, "dev", &format!("{image} {HOME} --disk 32MiB")).await;
    assert_eq!(exec(&cluster, "dev", "id -un; stat -c %U /home/agent").await, "app\napp");
    Box::pin(follow_first_steps(&cluster, &[FILE, INSTALLED])).await;

    // The disk limits the writable layer.
    let filled = cluster.try_cli("exec dev -- dd if=/dev/zero of=/tmp/big bs=1M count=40").await;
    assert!(filled.stderr.contains("No space left on device"), "{filled:#?}");
    exec(&cluster, "dev", "rm /tmp/big").await;

    // The disk stays with the image that it was first started from, and so does a fork.
    let digests = [write(&cluster, "dev", FILE).await, write(&cluster, "dev", INSTALLED).await];
    cluster.cli("stop dev --wait").await;
    for containerd in &containerds {
        import(containerd, "2");
    }
    start(&cluster, "dev").await;
    cluster.cli("fork dev copy --wait").await;
    for name in ["dev", "copy"] {
        assert_eq!(exec(&cluster, name, "cat /etc/version").await, "1", "{name}");
        assert_eq!([read(&cluster, name, FILE).await, read(&cluster, name, INSTALLED).await], digests);
    }

    cluster.cli("volume create data --size 16MiB").await;
    cluster.cli(&format!("run {image} --volume data:/data -- cat /etc/version > /data/version")).await;
    let script = "echo $(cat /data/version); touch /data/other";
    let read_only = cluster.try_cli(&format!("run {image} --volume data:/data:ro -- {script}")).await;
    let output = read_only.stdout + &read_only.stderr;
    assert!(output.lines().any(|line| line == "2") && output.contains("Read-only file system"), "{output}");

    finish(&cluster).await;
    let left: Vec<_> = volumes(&cluster).await.into_iter().map(|volume| volume.name).collect();
    assert_eq!(left, ["data"]);
    for containerd in &containerds {
        assert_eq!((containerd.containers(), containerd.active_snapshots()), (vec![], vec![]));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd and busybox"]
async fn a_container_starts_from_full_volumes_and_can_free_them() {
    let mut containerd = Containerd::busybox();
    let runtime = format!("--runtime containerd --containerd-address {}", containerd.address().display());
    let options = ClusterOptions { agents: 1, agent_flags: flags(&runtime), ..options() };
    let mut cluster = Cluster::prepare(options).await;
    containerd.share(cluster.folder());
    cluster.start_all().await;
    cluster.cli("volume create data --size 16MiB").await;
    let volumes = "--disk 16MiB --home-size 16MiB --volume data:/data";
    create(&cluster, "dev", &format!("--image {BUSYBOX} --network none --grace 0s {volumes}")).await;

    for has_reserve in [true, false] {
        if has_reserve {
            // Only the reserve can provide inodes now.
            exec(&cluster, "dev", "rm /etc/hosts /etc/hostname /etc/resolv.conf /etc/mtab").await;
        } else {
            // The disks of earlier releases have none.
            let mounts = fs::read_dir(cluster.agents[0].data_dir.join("volumes/mounts")).unwrap();
            let files = mounts.flat_map(|mount| fs::read_dir(mount.unwrap().path().join("data")).unwrap());
            let reserve =
                files.flatten().filter(|file| file.file_name().to_string_lossy().starts_with(".reserve"));
            assert_ne!(reserve.map(|file| fs::remove_file(file.path()).unwrap()).count(), 0);
        }
        cluster.fill_volumes("dev", "/tmp /home/agent /data").await;
        for _ in 0..2 {
            // The workload takes whatever the last start has left.
            exec(&cluster, "dev", "cd /tmp/junk; while mktemp -p .; do :; done").await;
            restart(&cluster).await;
        }
        exec(
            &cluster,
            "dev",
            "for dir in /tmp /home/agent /data; do rm -r $dir/junk && echo x > $dir/new || exit; done",
        )
        .await;
        restart(&cluster).await;
        assert_eq!(exec(&cluster, "dev", "cat /etc/hostname /tmp/new").await, "dev\nx");
    }
    finish(&cluster).await;
}

async fn restart(cluster: &Cluster) {
    cluster.cli("stop dev").await;
    start(cluster, "dev").await;
}
