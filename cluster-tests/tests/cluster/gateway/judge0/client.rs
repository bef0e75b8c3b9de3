//! PyPI's `judge0` client with the real template. The test's network has no route to the client's hosted service.

use serde_json::json;
use test_networks::alone;

use crate::gateway::harness::{Gateways, Scripts};
use crate::gateway::judge::template::Compilers;

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, zstd, debootstrap, and Python with the pinned packages"]
fn the_python_client_works_unmodified() {
    let compilers = Compilers::download();
    alone(|| async move {
        let cluster = compilers.start().await;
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
