//! An agent whose own store URL names another store than the cluster's.

use std::fs;
use std::os::unix::fs::symlink;

use sandkeeper_store::{Store, StoreUrl};
use sandkeeper_volumes::{Config, Volumes};

use crate::fixture::{CLUSTER, Fixture};

async fn uploads_only_to_the_marked_store(start: impl AsyncFnOnce(Config) -> Volumes) {
    let mut fixture = Fixture::simulated().await;
    let (other, link) = (fixture.path("other"), fixture.path("link"));
    symlink(&other, &link).expect("the directory is writable");
    let url = |path| StoreUrl::directory(path).expect("the path is absolute");
    // The cluster has used this store before it moved.
    let former = Store::open(&url(&other)).await.expect("the store opens");
    former.mark(CLUSTER.parse().expect("a UUID"), &url(&other).to_string()).await.expect("it is writable");
    let mut config = Config::new(fixture.path("a"));
    config.store_url = Some(url(&link).to_string());
    fixture.volumes = start(config).await;

    fixture.mount().await;
    fixture.detach();
    let error = fixture.transfer_error().await;
    assert!(error.contains("lacks this cluster's marker"), "{error}");
    assert!(fixture.inventory().offers.is_empty());
    assert!(!other.join(format!("clusters/{CLUSTER}/volumes")).exists());

    symlink(fixture.path("store"), fixture.path("next")).expect("the directory is writable");
    fs::rename(fixture.path("next"), &link).expect("the link can be replaced");
    let last = fixture.stop().await;
    assert!(fixture.path("store").join(last.name).exists());
    fixture.finish().await;
}

#[tokio::test]
async fn a_simulated_agent_uploads_only_to_the_marked_store() {
    uploads_only_to_the_marked_store(async |config| Volumes::simulated(config)).await;
}

#[tokio::test]
#[ignore = "needs root and a loop device"]
async fn a_real_agent_uploads_only_to_the_marked_store() {
    uploads_only_to_the_marked_store(async |config| Volumes::open(config).await.unwrap()).await;
}
