//! Blobs in the volume store: garbage collection and restores.

use std::path::{Path, PathBuf};

use cluster_tests::store_objects::{
    corrupt, eager_collection, files, prefix, wait_collected, wait_collections,
};
use cluster_tests::{
    Cluster, ClusterOptions, SyntheticImage, VolumeOptions, VolumeStore, eventually, run_to_end, verify_image,
};
use sandkeeper_client::{blob_digest, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::builds::harness::{self, BASE};
use crate::gateway::harness::{Gateways, Reply};

const MIB: usize = 1 << 20;
const PRUNE: &str = "image prune --older-than 0s";

fn options(volumes: VolumeOptions) -> ClusterOptions {
    ClusterOptions { nodes: 1, agents: 0, volumes: Some(volumes), ..ClusterOptions::default() }
}

fn named(name: &str) -> v1::ImageRef {
    v1::ImageRef { namespace: "default".to_owned(), name: name.to_owned() }
}

async fn put(cluster: &Cluster, name: &str, image: &SyntheticImage) {
    let request =
        v1::PutImageRequest { r#ref: Some(named(name)), digest: image.digest(), ..Default::default() };
    cluster.client().put_image(request).await.unwrap();
}

async fn push(cluster: &Cluster, name: &str, layers: Vec<Vec<u8>>) -> String {
    let image = SyntheticImage::new(layers);
    image.upload(&cluster.client(), "default").await.unwrap();
    put(cluster, name, &image).await;
    image.digest()
}

async fn verify(cluster: &Cluster, name: &str) -> String {
    verify_image(&cluster.client(), named(name)).await.unwrap()
}

async fn wait_packs(directory: &Path, what: &str, is_expected: impl Fn(usize) -> bool) {
    eventually(what, || async {
        let mut packs = files(directory);
        packs.retain(|file| file.extension().is_some_and(|extension| extension == "pack"));
        if is_expected(packs.len()) { Ok(()) } else { Err(format!("{packs:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_during_a_slow_push_deletes_only_what_was_pruned() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 3, ..options(eager_collection()) }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    // The leader collects, and does not see this node's uploads.
    gateways.servers.clone_from(&cluster.nodes[cluster.follower().await].api);
    gateways.restart(0).await;
    let (http, objects) = (gateways.http(0), prefix(&cluster.store_dir(), &cluster).await.join("volumes"));
    let base = vec![1; MIB];
    let old = push(&cluster, "old", vec![base.clone(), b"old".to_vec()]).await;
    let kept = files(&objects);
    push(&cluster, "sibling", vec![base.clone(), b"sibling".to_vec()]).await;
    cluster.cli("image delete sibling").await;
    cluster.cli(PRUNE).await;
    wait_packs(&objects, "the sibling's own blobs are deleted", |count| count <= kept.len()).await;
    assert_eq!((files(&objects), verify(&cluster, "old").await), (kept.clone(), old));

    let image = SyntheticImage::new(vec![base, vec![2; 40 * MIB]]);
    let [base, top, config] = &image.parts[..] else { unreachable!() };
    Reply::to(http.request("HEAD", &format!("/v2/new/blobs/{}", blob_digest(base)))).await.json(200);
    let post =
        |blob: &[u8]| http.request("POST", &format!("/v2/new/blobs/uploads/?digest={}", blob_digest(blob)));
    let (sender, receiver) = mpsc::channel::<std::io::Result<Vec<u8>>>(1);
    let upload =
        tokio::spawn(Reply::to(post(top).body(reqwest::Body::wrap_stream(ReceiverStream::new(receiver)))));
    sender.send(Ok(top[..39 * MIB].to_vec())).await.unwrap();
    wait_packs(&objects, "the upload has stored a part", |count| count > kept.len()).await;
    cluster.cli("image delete old").await;
    cluster.cli("image prune").await;
    wait_collections(&cluster, 4).await;
    sender.send(Ok(top[39 * MIB..].to_vec())).await.unwrap();
    drop(sender);
    upload.await.unwrap().json(201);
    Reply::to(post(config).body(config.clone())).await.json(201);
    wait_collections(&cluster, 4).await;
    Reply::to(http.request("PUT", "/v2/new/manifests/latest").body(image.manifest.clone())).await.json(201);
    cluster.cli(PRUNE).await;
    wait_collections(&cluster, 4).await;
    assert_eq!(verify(&cluster, "new").await, image.digest());

    cluster.cli("image delete new").await;
    cluster.cli(PRUNE).await;
    wait_collected(&objects).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun and busybox-static"]
async fn a_build_survives_the_collection_of_its_base_image_and_its_cached_layers() {
    let cluster =
        harness::start(ClusterOptions { volumes: Some(eager_collection()), ..harness::options(1, 1) }).await;
    let objects = prefix(&cluster.store_dir(), &cluster).await.join("volumes");
    let first = harness::build(&cluster, "-t first --network none", "RUN echo one >/one").await;
    assert_eq!(first.code, Some(0), "{first:?}");

    // The step waits until the test signals the process that has this argument.
    let marker = format!("600.{}", rand::random::<u32>());
    let steps = format!("RUN echo one >/one\nRUN sleep {marker}; echo two >/two\nCOPY Dockerfile /");
    let collect = async {
        let pid = eventually("the step runs", || async { sleeper(&marker).ok_or_else(String::new) }).await;
        for line in ["image delete first", &format!("image delete {BASE}"), PRUNE] {
            cluster.cli(line).await;
        }
        wait_collections(&cluster, 4).await;
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL).unwrap();
    };
    let (second, ()) = tokio::join!(harness::build(&cluster, "-t second --network none", &steps), collect);
    assert!(second.code == Some(0) && second.stderr.contains("(cached)"), "{second:?}");
    cluster.cli(PRUNE).await;
    wait_collections(&cluster, 4).await;
    verify(&cluster, "second").await;
    assert_eq!(cluster.cli("run --image second --network none -- cat /one /two").await, "one\ntwo\n");

    cluster.terminate_all().await;
    cluster.cli("image delete second").await;
    cluster.cli(PRUNE).await;
    wait_collected(&objects).await;
}

/// The ID of the process `sleep SECONDS`.
fn sleeper(seconds: &str) -> Option<i32> {
    let expected = format!("sleep\0{seconds}\0");
    let mut processes = std::fs::read_dir("/proc").unwrap().flatten();
    let found = processes.find(|entry| {
        std::fs::read_to_string(entry.path().join("cmdline")).is_ok_and(|line| line == expected)
    });
    found?.file_name().to_str()?.parse().ok()
}

/// A stopped cluster with the image `app`, its unconfirmed restore, the first one's objects, and the image's digest.
async fn restored() -> (Cluster, Cluster, PathBuf, String) {
    let mut first = Cluster::start_with(options(eager_collection())).await;
    let digest = push(&first, "app", vec![vec![1; 20 * MIB], b"top".to_vec()]).await;
    let (store, backup) = (first.store_dir(), first.folder().join("backup.sk"));
    first.cli(&format!("cluster backup {}", backup.display())).await;
    let old = prefix(&store, &first).await;
    first.stop_node(0);

    let volumes = VolumeOptions { store: VolumeStore::Url(first.store_url().unwrap()), ..eager_collection() };
    let mut second = Cluster::prepare(options(volumes)).await;
    let line = format!(
        "cluster restore {} --name n0 --data-dir {}",
        backup.display(),
        second.nodes[0].data_dir.display()
    );
    let restored = run_to_end(line.split(' ')).await;
    assert_eq!(restored.code, Some(0), "{restored:?}");
    second.start_all().await;
    assert_eq!(verify(&second, "app").await, digest);
    (first, second, old, digest)
}

fn largest_file(directory: &Path) -> PathBuf {
    files(directory).into_iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn adopt_succeeds_only_when_the_images_are_copied() {
    let (_first, second, old, digest) = restored().await;
    let (part, away) = (largest_file(&old), old.join("away"));
    std::fs::rename(&part, &away).unwrap();
    second.try_cli("volume adopt").await.failed_saying(&["1 of 4 blobs"]);
    std::fs::rename(&away, &part).unwrap();
    let adopted = second.try_cli("volume adopt").await;
    assert!(adopted.code == Some(0) && adopted.stderr.contains("again after"), "{adopted:?}");

    std::fs::remove_dir_all(old).unwrap();
    assert_eq!(verify(&second, "app").await, digest);
    second.cli("cluster confirm-restore").await;
    assert!(second.try_cli("volume adopt").await.stderr.contains("No volume, snapshot or image depends"));
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_names_the_image_of_a_damaged_blob_and_records_its_return() {
    let cluster = Cluster::start_with(options(VolumeOptions::default())).await;
    let digest = push(&cluster, "app", vec![vec![1; MIB]]).await;
    let part = largest_file(&cluster.store_dir());
    let intact = std::fs::read(&part).unwrap();
    corrupt(&part);
    assert!(cluster.cli("volume verify --all").await.contains("3 blobs"));
    let read = cluster.try_cli("volume verify --all --read-data").await;
    assert!(read.code == Some(1) && read.stdout.contains("part of app"), "{read:?}");
    std::fs::remove_file(&part).unwrap();
    cluster.try_cli("volume verify --all --repair").await.failed_saying(&["1 of 3 blobs"]);

    std::fs::write(&part, intact).unwrap();
    assert!(cluster.cli("volume verify --all --repair").await.contains("REPAIRED"));
    cluster.cli("volume verify --all --read-data").await;
    assert_eq!(verify(&cluster, "app").await, digest);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_copies_its_blobs() {
    let (first, mut second, old, digest) = restored().await;
    let (store, originals) = (first.store_dir(), files(&old.join("volumes")));
    second.cli("cluster confirm-restore").await;
    wait_packs(&prefix(&store, &second).await, "the blobs are copied", |count| count >= originals.len())
        .await;
    wait_collections(&second, 4).await;
    assert_eq!(files(&old.join("volumes")), originals);

    std::fs::remove_dir_all(old).unwrap();
    second.stop_node(0);
    second.start_all().await;
    assert_eq!(verify(&second, "app").await, digest);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_background_check_finds_a_corrupt_blob_and_a_push_replaces_it() {
    let mut cluster = Cluster::prepare(options(eager_collection())).await;
    cluster.server_flags().push("--volume-scrub-period=1s".to_owned());
    cluster.start_all().await;
    let digest = push(&cluster, "app", vec![vec![1; MIB]]).await;
    let objects = prefix(&cluster.store_dir(), &cluster).await.join("volumes");
    corrupt(&largest_file(&objects));

    eventually("the damage is recorded", || async {
        let events = cluster.cli("history -n default -o json").await;
        if events.contains("is damaged") { Ok(()) } else { Err(events) }
    })
    .await;
    push(&cluster, "app", vec![vec![1; MIB]]).await;
    assert_eq!(verify(&cluster, "app").await, digest);
}
