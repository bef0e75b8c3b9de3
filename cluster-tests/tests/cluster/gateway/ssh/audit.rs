//! SSH in the audit log.

use cluster_tests::{Cluster, ClusterOptions};

use super::super::harness::Gateways;
use super::harness::Person;
use crate::teams::audit::logged;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs OpenSSH"]
async fn sessions_and_refused_keys_are_logged() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let mut gateways = Gateways::prepare(&cluster, 1).await;
    cluster.cli("template create box -n shared -- exec sleep 600").await;
    gateways.serve_ssh("--ssh-template=shared/box").await;
    let ada = Person::new(&cluster, &gateways, "ada").await;
    ada.fails("-l hunter2", "true", 255, "Permission denied").await;
    let line = logged(|| gateways.log(0), "action=login, outcome=refused, interface=ssh").await;
    assert!(line.contains(" keys=\"SHA256:") && !line.contains("hunter2"), "{line}");

    ada.register(&cluster).await;
    ada.run("echo hunter2").await;
    ada.try_run("-n -T", "").await;
    ada.try_run("-n -s", "sftp").await;
    let id = ada.id().await;
    for action in ["exec", "shell", "sftp"] {
        let fields = format!("action={action}, outcome=allowed, interface=ssh, on_behalf_of=ssh:{id}");
        let line = logged(|| cluster.log_of(0), &fields).await;
        assert!(line.contains(" forwarded_for=\"127.") && !line.contains("hunter2"), "{line}");
    }
}
