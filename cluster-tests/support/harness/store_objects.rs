//! The objects in a directory store.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::{Cluster, VolumeOptions, eventually, scrape};

/// Collects garbage every second, and keeps it for one second.
pub fn eager_collection() -> VolumeOptions {
    let second = Duration::from_secs(1);
    VolumeOptions { retention: second, gc_interval: second, ..VolumeOptions::default() }
}

/// The directory in `store` that holds everything that a cluster has written.
pub async fn prefix(store: &Path, cluster: &Cluster) -> PathBuf {
    store.join("clusters").join(hyphenated(&cluster.client().status().await.unwrap().cluster_id))
}

/// The directory that holds the checkpoints of one volume.
pub async fn volume_prefix(cluster: &Cluster, volume_id: &str) -> PathBuf {
    prefix(&cluster.store_dir(), cluster).await.join("volumes").join(hyphenated(volume_id))
}

fn hyphenated(id: &str) -> String {
    uuid::Uuid::parse_str(id).unwrap().to_string()
}

/// All files under a directory, which may be missing.
pub fn files(directory: &Path) -> BTreeSet<PathBuf> {
    let paths = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_file() { [path].into() } else { files(&path) }).collect()
}

/// The largest object that a volume has written.
pub async fn largest_pack(cluster: &Cluster, volume_id: &str) -> PathBuf {
    let objects = files(&volume_prefix(cluster, volume_id).await);
    objects.into_iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap()
}

/// Flips a bit in the middle of an object. It writes in place, so that a concurrent check never finds a truncated one.
pub fn corrupt(object: &Path) {
    let bytes = std::fs::read(object).unwrap();
    let middle = bytes.len() / 2;
    let file = std::fs::File::options().write(true).open(object).unwrap();
    file.write_all_at(&[bytes[middle] ^ 1], middle as u64).unwrap();
}

/// Waits until a collection has deleted every object under a directory.
pub async fn wait_collected(directory: &Path) {
    eventually("the garbage is deleted", || async {
        let left = files(directory);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
}

/// Waits until the leader has completed this many more collections, without an error.
pub async fn wait_collections(cluster: &Cluster, count: u32) {
    let leader = &cluster.nodes[cluster.wait_leader().await].http;
    let counter = async |name: &str| {
        scrape(leader).await.unwrap()[&format!("sandkeeper_volume_gc_{name}_total")] as u32
    };
    let (runs, errors) = (counter("runs").await, counter("errors").await);
    eventually("the leader collects garbage", || async {
        let done = counter("runs").await - runs;
        if done >= count { Ok(()) } else { Err(format!("{done} of {count} collections")) }
    })
    .await;
    assert_eq!(counter("errors").await, errors);
}

/// Makes the store unreachable, like a network file system that is not mounted. Returns the function that ends the
/// outage.
pub fn begin_outage(cluster: &Cluster) -> impl FnOnce() + use<> {
    let (store, hidden) = (cluster.store_dir(), cluster.folder().join("hidden-store"));
    std::fs::rename(&store, &hidden).unwrap();
    move || std::fs::rename(hidden, store).expect("nothing was written in place of the store")
}
