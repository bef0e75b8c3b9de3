//! `update --image`.

use cluster_tests::{Cluster, eventually};
use test_containerd::{Archive, Containerd, Registry};
use test_networks::alone;

use super::saved;
use crate::builds::harness::{import, options, start};

/// Prints the image's version, and which of the files in the home and outside it exist.
const LOOK: &str = "exec box -- echo $(cat /etc/v ~/home /root-file 2>/dev/null)";
const WRITE: &str = "exec box -- echo -n ' home' >~/home; echo -n ' root' >/root-file";

fn version(number: &str) -> Archive {
    Archive::busybox().with_file("etc/v", number.as_bytes())
}

async fn create(cluster: &Cluster, flags: &str) {
    cluster.cli(&format!("create box --home-size 64MiB --mode strong {flags} -- exec sleep 3600")).await;
    cluster.cli(WRITE).await;
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, containerd and docker-registry"]
fn a_box_follows_its_tag_and_a_failed_pull_changes_nothing() {
    alone(async || {
        let registry = Registry::anonymous();
        let containerd = Containerd::new();
        let cluster = start(options(1, 1)).await;
        let name = registry.push(&containerd, &version("1"), "app:stable");
        create(&cluster, &format!("--image {name}")).await;

        let missing = format!("update box --image {}/app:missing", registry.address());
        cluster.try_cli(&missing).await.failed_saying(&["is unchanged", "app:missing"]);
        assert_eq!(cluster.cli(LOOK).await, "1 home root\n");

        let update = format!("update box --image {name} --wait");
        registry.push(&containerd, &version("2"), "app:stable");
        for _ in 0..2 {
            cluster.cli(&format!("{update} --request-id second-image")).await;
        }
        assert_eq!(cluster.cli(LOOK).await, "2 home\n");
        cluster.cli(WRITE).await;
        assert!(cluster.try_cli(&update).await.stderr.contains("already has that image"));
        assert_eq!(cluster.cli(LOOK).await, "2 home root\n");

        registry.push(&containerd, &version("3"), "app:stable");
        cluster.cli("stop box --keep-files --wait").await;
        cluster.try_cli(&update).await.failed_saying(&["--discard-files"]);
        cluster.cli(&format!("{update} --discard-files")).await;
        cluster.cli("start box --wait").await;
        assert_eq!(cluster.cli(LOOK).await, "3 home\n");
    });
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2 and busybox"]
fn a_disk_is_emptied_only_on_request() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        import(&cluster, "default", &version("1").named("app:1")).await;
        import(&cluster, "default", &version("2").named("app:2")).await;
        create(&cluster, "--image app:1 --disk 512MiB").await;
        let update = "update box --image app:2 --discard-files";
        cluster.try_cli("update box --image app:2").await.failed_saying(&["all files on its disk"]);
        cluster.try_cli(update).await.failed_saying(&["stop it"]);
        assert_eq!(cluster.cli(LOOK).await, "1 home root\n");

        cluster.cli("stop box --wait").await;
        eventually("the disk has its final checkpoint", || async {
            let ended = cluster.try_cli(update).await;
            if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
        })
        .await;
        cluster.cli("start box --wait").await;
        assert_eq!(cluster.cli(LOOK).await, "2 home\n");
        cluster.cli(WRITE).await;
        cluster.cli("stop box --wait").await;
        cluster.cli("start box --wait").await;
        assert_eq!(cluster.cli(LOOK).await, "2 home root\n");
    });
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2 and busybox"]
fn a_container_that_saves_its_memory_gets_a_new_root() {
    alone(async || {
        let cluster = start(saved::options(1, 1)).await;
        for number in ["1", "2", "3"] {
            import(&cluster, "default", &version(number).named(&format!("app:{number}"))).await;
        }
        create(&cluster, "--image app:1 --memory 64MiB --save-memory").await;
        cluster.try_cli("update box --image app:2").await.failed_saying(&["--discard-files"]);
        cluster.cli("update box --image app:2 --discard-files --wait").await;
        assert_eq!(cluster.cli(LOOK).await, "2 home\n");
        cluster.cli("suspend box").await;
        cluster.cli("wait box --for suspended").await;
        cluster.cli("update box --image app:3 --discard-files").await;
        cluster.cli("start box --wait").await;
        assert_eq!(cluster.cli(LOOK).await, "3 home\n");
    });
}
