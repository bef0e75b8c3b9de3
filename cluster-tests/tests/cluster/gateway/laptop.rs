//! `dev --https`: host names, certificates, keys and public ports, with no other set-up.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, Process, command_of, eventually_for};
use test_containerd::Archive;
use test_networks::alone;
use test_ports::Ports;

use super::harness::{Gateways, Scripts};

/// A debug build takes this long at most to install several templates.
const START: Duration = Duration::from_mins(30);

/// A running `dev --https`, which takes the place of the cluster's only node.
pub(super) struct Laptop {
    pub cluster: Cluster,
    /// They have the variables of `gateway.env`.
    pub scripts: Scripts,
    /// This gateway does not allow public traffic.
    _strict: Gateways,
    _ports: Ports,
}

impl Laptop {
    pub(super) async fn start(flags: &[String]) -> Self {
        let ports = Ports::consecutive(10);
        let mut cluster =
            Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, ..Default::default() }).await;
        fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
        let (data, log) = (cluster.folder().join("dev"), cluster.folder().join("dev.log"));
        let mut dev = command_of(cluster.binary());
        dev.args(["dev", "--nodes=1", "--agents=1", "--runtime=oci", "--https", "--data-dir"]).arg(&data);
        dev.arg(format!("--base-port={}", ports.socket(0).port())).args(flags);
        let mut process = Process::start(dev, &log);
        eventually_for(START, "`dev` is ready", || {
            let printed = fs::read_to_string(&log).unwrap();
            assert!(!process.has_ended(), "{printed}");
            std::future::ready(if printed.contains("Ready in") { Ok(()) } else { Err(printed) })
        })
        .await;
        cluster.nodes[0].api = ports.socket(0).to_string();
        cluster.nodes[0].process = Some(process);

        let strict = Gateways::start(&cluster, 1).await;
        let mut scripts = Scripts::new(&cluster, &strict);
        for line in fs::read_to_string(data.join("gateway.env")).unwrap().lines() {
            let (name, value) = line.trim_start_matches("export ").split_once('=').unwrap();
            scripts = scripts.env(name, value);
        }
        Self { cluster, scripts, _strict: strict, _ports: ports }
    }

    pub(super) fn stop(mut self) {
        assert_eq!(self.cluster.nodes[0].process.take().unwrap().terminate(), Some(0));
    }
}

#[test]
#[ignore = "needs root, crun, busybox, libnss-myhostname and Python with the pinned packages"]
fn the_sdk_reaches_sandboxes_by_host_name() {
    alone(|| async {
        let laptop = Laptop::start(&[]).await;
        let cluster = &laptop.cluster;
        let image = Archive::busybox().named("sandkeeper.test/web:1").with_file("index.html", b"served");
        cluster
            .cli(&format!("image import {}", image.write(&cluster.folder().join("web.tar")).display()))
            .await;
        cluster.cli("template create base --image sandkeeper.test/web:1 --ready-tcp 8000 -- httpd -f -p 8000 -h /").await;
        laptop.scripts.pytest(&["test_laptop.py"]).await;
        laptop.stop();
    });
}
