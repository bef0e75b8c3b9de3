//! The template `docker`, with the real Docker, Compose, podman and bubblewrap. The image is large, so all steps share one
//! cluster.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use cluster_tests::{Cluster, Process};
use test_networks::alone;

use crate::builds::harness::{docker_root, options, pack};
use crate::egress::world::World;
use crate::gateway::harness::Gateways;
use crate::steps::{SCRIPTS, step};

const SCRIPT: &str = "nesting/docker.sh";

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, openssl, Node.js, zstd, docker-registry and debootstrap"]
fn the_installed_template_runs_docker() {
    let root = docker_root();
    alone(async move || {
        let world = World::start().await;
        let mut cluster = Cluster::prepare(options(1, 1)).await;
        fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
        World::configure(&mut cluster);
        cluster.agents[0]
            .flags
            .extend(["--allow-nesting", "--runtime-class=real-runc=runc"].map(str::to_owned));
        cluster.start_all().await;
        let gateways = Gateways::start(&cluster, 1).await;
        let mut registry = Command::new(format!("{SCRIPTS}/nesting/registry.sh"));
        registry.arg(World::authority().parent().unwrap()).current_dir(cluster.folder());
        let _registry = Process::start(registry, &cluster.folder().join("registry.log"));

        pack(&root, cluster.folder());
        step(&cluster, SCRIPT, &["install_template"]).await;
        step(&cluster, SCRIPT, &["before_the_restart", &gateways.domain(0)]).await;
        cluster.kill_agent(0);
        cluster.start_agent(0);
        cluster.wait_ready().await;
        step(&cluster, SCRIPT, &["after_the_restart", &gateways.domain(0)]).await;

        cluster.stop_agent(0);
        cluster.agents[0].flags.push("--userns".to_owned());
        cluster.start_agent(0);
        cluster.wait_ready().await;
        step(&cluster, SCRIPT, &["runs_a_container"]).await;
        world.assert_nothing_forbidden_arrived();
    });
}
