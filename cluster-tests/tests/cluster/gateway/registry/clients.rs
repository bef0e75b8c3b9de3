//! skopeo and buildah against a secured cluster. The checks are in `cluster-tests/tests/scripts/gateway/python/test_registry.py`.

use sandkeeper_client::v1::Role;
use test_containerd::Archive;

use crate::builds::harness::{options, start};
use crate::gateway::harness::{Gateways, Scripts};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun, skopeo, buildah, and Python with the pinned packages"]
async fn skopeo_and_buildah_push_and_pull() {
    let cluster = start(options(1, 1)).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let archive = Archive::busybox().with_file("hello", b"pushed").write(&cluster.folder().join("app.tar"));
    Scripts::new(&cluster, &gateways)
        .env("SANDKEEPER_CA_FILE", cluster.ca_file())
        .env("SANDKEEPER_TOKEN", cluster.create_token("registry-admin", Role::Admin, "").await)
        .env("SANDKEEPER_TEST_ARCHIVE", archive)
        .pytest(&["test_registry.py"])
        .await;
}
