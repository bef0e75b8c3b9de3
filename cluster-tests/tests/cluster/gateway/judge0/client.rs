//! PyPI's `judge0` client with the real template. The test's network has no route to the client's hosted service.

use serde_json::json;
use test_networks::alone;

use crate::builds::harness::start;
use crate::builds::upstream::DefaultBase;
use crate::gateway::harness::{Gateways, Scripts};

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, docker-registry, skopeo, jq, debootstrap, and Python with the pinned packages"]
fn the_python_client_works_unmodified() {
    let base = DefaultBase::download();
    alone(|| async move {
        let upstream = base.serve().await;
        let cluster = start(upstream.options()).await;
        upstream.install(&cluster, "judge", &[]);
        let gateways = Gateways::start(&cluster, 1).await;
        let headers = json!({ "X-Auth-Token": gateways.token }).to_string();
        let scripts = Scripts::new(&cluster, &gateways)
            .env("JUDGE0_CE_ENDPOINT", format!("{}/judge0", gateways.url(0)))
            .env("JUDGE0_EXTRA_CE_ENDPOINT", format!("{}/judge0/extra", gateways.url(0)))
            .env("JUDGE0_CE_AUTH_HEADERS", &headers)
            .env("JUDGE0_EXTRA_CE_AUTH_HEADERS", &headers);
        scripts.pytest(&["test_judge0.py"]).await;
    });
}
