//! Real issuers: `oidc-provider` with Chromium, and kube-apiserver. The checks are in
//! `cluster-tests/tests/scripts/gateway/python/test_sign_in*.py`.

use cluster_tests::{Cluster, ClusterOptions};
use test_ports::Ports;

use super::options;
use crate::gateway::harness::{Gateways, Scripts};

async fn run(script: &str) {
    let ports = Ports::take(4);
    let proxy = format!("http://{}", ports.socket(0));
    let environment = [("HTTPS_PROXY", proxy.as_str()), ("NO_PROXY", "127.0.0.1")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let cluster = Cluster::start_with(ClusterOptions { environment, ..options(3) }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    let numbers: Vec<_> = (0..4).map(|index| ports.socket(index).port().to_string()).collect();
    Scripts::new(&cluster, &gateways)
        .env("SANDKEEPER_TEST_PORTS", numbers.join(","))
        .env("SANDKEEPER_TEST_ADMIN_TLS", cluster.tls_dir_of_admin())
        .env("SANDKEEPER_TEST_CA_FILE", cluster.ca_file())
        .pytest(&["-x", script])
        .await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, OpenSSL, and Node.js and Python with the pinned packages"]
async fn people_sign_in_with_an_openid_provider() {
    run("test_sign_in.py").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver, kubectl, etcd, OpenSSL, and Python with the pinned packages"]
async fn a_kubernetes_service_account_signs_in() {
    run("test_sign_in_kubernetes.py").await;
}
