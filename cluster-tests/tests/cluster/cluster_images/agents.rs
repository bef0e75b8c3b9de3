//! Cluster images on agents: every runtime, the separation of namespaces, prefetching and disks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};
use test_containerd::{Archive, Containerd, Registry};

use crate::builds::harness::{import, options, start};
use crate::vms::harness::qemu_flags;

fn image(name: &str, note: &str) -> Archive {
    Archive::busybox().with_file("etc/note", note.as_bytes()).named(name)
}

/// The unpacked archive of an image, and its digests.
struct Parts {
    dir: tempfile::TempDir,
    manifest: String,
    config: String,
    layer: String,
}

fn blob(dir: &Path, digest: &str) -> PathBuf {
    dir.join("blobs").join(digest.replace(':', "/"))
}

impl Parts {
    fn of(image: &Archive) -> Self {
        let dir = tempfile::tempdir().unwrap();
        run(Command::new("tar").arg("-xf").arg(image.write(&dir.path().join("image.tar"))).current_dir(&dir));
        let read = |path| serde_json::from_slice::<Value>(&fs::read(path).unwrap()).unwrap();
        let digest = |descriptor: &Value| descriptor["digest"].as_str().unwrap().to_owned();
        let manifest = digest(&read(dir.path().join("index.json"))["manifests"][0]);
        let content = read(blob(dir.path(), &manifest));
        Self { dir, manifest, config: digest(&content["config"]), layer: digest(&content["layers"][0]) }
    }

    /// An archive whose configuration claims this image's layer, but which contains the layer of `other`.
    fn with_layer_of(&self, other: &Self) -> PathBuf {
        let dir = self.dir.path();
        fs::copy(blob(dir, &self.config), dir.join("config.json")).unwrap();
        fs::copy(blob(other.dir.path(), &other.layer), dir.join("layer.tar")).unwrap();
        let manifest =
            json!([{ "Config": "config.json", "RepoTags": ["forged:1"], "Layers": ["layer.tar"] }]);
        fs::write(dir.join("manifest.json"), manifest.to_string()).unwrap();
        run(Command::new("tar")
            .args(["-cf", "forged.tar", "manifest.json", "config.json", "layer.tar"])
            .current_dir(dir));
        dir.join("forged.tar")
    }
}

/// Runs an image of one namespace, and then tries to reach it on the same agent with nothing but its digests.
async fn only_the_owner_can_run_an_image(agent_flags: Vec<String>) {
    let cluster = start(ClusterOptions { agent_flags, ..options(1, 1) }).await;
    let read = |namespace: &str, name: &str| {
        format!("run -n {namespace} --memory 256MiB --image {name} -- cat /etc/note")
    };
    let private = image("private:1", "private");
    let parts = Parts::of(&private);
    import(&cluster, "owner", &private).await;
    let forged = parts.with_layer_of(&Parts::of(&image("other:1", "poison")));
    cluster.cli(&format!("image import -n other {}", forged.display())).await;
    // The first round could poison the cache, and the second could read it.
    for _ in 0..2 {
        cluster.try_cli(&read("other", "forged:1")).await.failed_saying(&["image forged:1", "unpacks to"]);
        assert_eq!(cluster.cli(&read("owner", "private:1")).await, "private");
    }
    for host in ["cluster.invalid", "Cluster.Invalid:443"] {
        let name = format!("{host}/owner@{}", parts.manifest);
        cluster.try_cli(&read("other", &name)).await.failed_saying(&["reserved"]);
    }

    let registry = Registry::anonymous();
    let by_digest = format!("{}/copy@{}", registry.address(), parts.manifest);
    cluster.try_cli(&read("other", &by_digest)).await.failed_saying(&["has no image"]);
    let copy = registry.push(&Containerd::new(), &private, "copy:1");
    fs::remove_file(registry.blob(&parts.layer)).unwrap();
    for name in [&copy, &by_digest] {
        cluster.try_cli(&read("other", name)).await.failed_saying(&["lacks the image's blob"]);
    }

    // Whoever has the bytes can run them.
    import(&cluster, "third", &private).await;
    assert_eq!(cluster.cli(&read("third", "private:1")).await, "private");
    fs::copy(blob(parts.dir.path(), &parts.layer), registry.blob(&parts.layer)).unwrap();
    assert_eq!(cluster.cli(&read("other", &copy)).await, "private");
}

#[tokio::test]
#[ignore = "needs root, crun, busybox, containerd and docker-registry"]
async fn oci_runs_a_cluster_image_only_for_its_namespace() {
    only_the_owner_can_run_an_image(vec!["--runtime=oci".to_owned()]).await;
}

#[tokio::test]
#[ignore = "needs root, busybox, containerd and docker-registry"]
async fn containerd_runs_a_cluster_image_only_for_its_namespace() {
    let containerd = Containerd::new();
    let address = format!("--containerd-address={}", containerd.address().display());
    only_the_owner_can_run_an_image(vec!["--runtime=containerd".to_owned(), address]).await;
}

#[tokio::test]
#[ignore = "needs root, loop devices, containerd, docker-registry, busybox and QEMU"]
async fn qemu_runs_a_cluster_image_only_for_its_namespace() {
    only_the_owner_can_run_an_image(qemu_flags()).await;
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn a_download_continues_after_its_control_node_is_killed() {
    let mut cluster = start(options(1, 1)).await;
    import(&cluster, "default", &image("large:1", &"0123456".repeat(4 << 20))).await;
    cluster.cli("template create large --image large:1 -- true").await;
    let images = cluster.agents[0].data_dir.join("images");
    eventually("the download has started", || async {
        let mut files =
            ["partial", "blobs"].into_iter().flat_map(|dir| fs::read_dir(images.join(dir)).unwrap());
        let is_large = files.any(|file| file.unwrap().metadata().is_ok_and(|file| file.len() >= 1 << 20));
        if is_large { Ok(()) } else { Err(String::new()) }
    })
    .await;
    cluster.kill_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
    assert_eq!(
        cluster.cli("run --image large:1 -- stat -c %s /etc/note").await,
        format!("{}\n", 7 * (4 << 20))
    );
    // A wrong offset would cause a second attempt.
    let log = cluster.agent_log(0);
    assert!(!log.contains("retrying the pull") && !log.contains("cannot prefetch"), "{log}");
}

async fn cached_images(cluster: &Cluster, agent: usize) -> String {
    cluster
        .cli(&format!("agent image list -o json --data-dir {}", cluster.agents[agent].data_dir.display()))
        .await
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn every_agent_fetches_the_image_of_a_template_in_advance() {
    let mut cluster = start(options(1, 2)).await;
    let app = image("app:1", "fetched");
    let digest = Parts::of(&app).manifest;
    import(&cluster, "default", &app).await;
    assert!(!cached_images(&cluster, 0).await.contains(&digest));
    cluster.stop_agent(1);
    cluster.cli("template create app --image app:1 -- exec sleep 600").await;
    cluster.start_agent(1);
    for agent in 0..2 {
        eventually("the agent has the image", || async {
            let cached = cached_images(&cluster, agent).await;
            if cached.contains(&digest) { Ok(()) } else { Err(cached) }
        })
        .await;
    }
    // A start needs no download now.
    fs::rename(cluster.store_dir(), cluster.folder().join("away")).unwrap();
    assert_eq!(cluster.cli("run --image app:1 -- cat /etc/note").await, "fetched");
}

#[tokio::test]
#[ignore = "needs root, loop devices, crun and busybox"]
async fn a_disk_keeps_its_image_after_the_name_is_replaced_deleted_and_pruned() {
    let cluster = start(options(1, 2)).await;
    let first = image("app:1", "first");
    import(&cluster, "default", &first).await;
    cluster.cli("create dev --mode strong --image app:1 --disk 32MiB -- exec sleep 600").await;
    cluster.cli("exec dev -- echo , changed >/own").await;
    let used = usize::from(cached_images(&cluster, 1).await.contains(&Parts::of(&first).manifest));
    cluster.cli("stop dev").await;

    import(&cluster, "default", &image("app:1", "second")).await;
    assert_eq!(cluster.cli("run --image app:1 -- cat /etc/note").await, "second");
    cluster.cli("image delete app:1").await;
    cluster.cli("image prune --older-than 0s").await;
    // The other agent must download the image.
    cluster.cli(&format!("agents drain {}", cluster.agents[used].name)).await;
    cluster.cli("start dev").await;
    cluster.cli("fork dev copy").await;
    for name in ["dev", "copy"] {
        assert_eq!(cluster.cli(&format!("exec {name} -- cat /etc/note /own")).await, "first, changed\n");
    }
    cluster.terminate_all().await;
}
