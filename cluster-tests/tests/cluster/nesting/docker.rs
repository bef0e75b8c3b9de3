//! The template `docker`, with the real Docker, Compose, podman and bubblewrap. The image is large, so all steps share one
//! cluster.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use cluster_tests::{Cluster, Process};
use test_networks::alone;

use crate::builds::harness::{docker_root, options, pack};
use crate::egress::world::World;
use crate::gateway::harness::Gateways;
use crate::gateway::latency::{report, seconds};
use crate::oci::reboot::reboot;
use crate::steps::{SCRIPTS, step};
use crate::templates::wait_pool;

const SCRIPT: &str = "nesting/docker.sh";
const COMPARISON: &str = "nesting/comparison.sh";
const ROUNDS: usize = 7;

/// A cluster that has the template, beside the servers that its containers reach.
struct Installed {
    cluster: Cluster,
    _registry: Process,
    world: World,
}

impl Installed {
    async fn start(root: &Path) -> Self {
        let world = World::start().await;
        let mut cluster = Cluster::prepare(options(1, 1)).await;
        fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
        World::configure(&mut cluster);
        cluster.agents[0]
            .flags
            .extend(["--allow-nesting", "--runtime-class=real-runc=runc"].map(str::to_owned));
        cluster.start_all().await;
        let mut registry = Command::new(format!("{SCRIPTS}/nesting/registry.sh"));
        registry.arg(World::authority().parent().unwrap()).current_dir(cluster.folder());
        let registry = Process::start(registry, &cluster.folder().join("registry.log"));

        pack(root, cluster.folder());
        step(&cluster, SCRIPT, &["install_template"]).await;
        Self { cluster, _registry: registry, world }
    }
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, openssl, Node.js, zstd, docker-registry and debootstrap"]
fn the_installed_template_runs_docker() {
    let root = docker_root();
    alone(async move || {
        let mut installed = Installed::start(&root).await;
        let cluster = &mut installed.cluster;
        let gateways = Gateways::start(cluster, 1).await;
        step(cluster, SCRIPT, &["before_the_restart", &gateways.domain(0)]).await;
        cluster.kill_agent(0);
        cluster.start_agent(0);
        cluster.wait_ready().await;
        step(cluster, SCRIPT, &["after_the_restart", &gateways.domain(0)]).await;

        step(cluster, COMPARISON, &["before_the_reboot"]).await;
        reboot(cluster).await;
        step(cluster, COMPARISON, &["after_the_reboot"]).await;

        cluster.stop_agent(0);
        cluster.agents[0].flags.push("--userns".to_owned());
        cluster.start_agent(0);
        cluster.wait_ready().await;
        step(cluster, SCRIPT, &["runs_a_container"]).await;
        installed.world.assert_nothing_forbidden_arrived();
    });
}

#[test]
#[ignore = "a measurement"]
fn measure_docker_start_latency() {
    let root = docker_root();
    alone(async move || {
        let installed = Installed::start(&root).await;
        let cluster = &installed.cluster;
        step(cluster, SCRIPT, &["push_tools"]).await;
        for (name, size) in [("Without a pool", 0), ("With one warm instance", 1)] {
            cluster.cli(&format!("template update docker --warm-min {size} --warm-max {size}")).await;
            let mut starts = Vec::new();
            let mut runs = Vec::new();
            for _ in 0..ROUNDS {
                wait_pool(cluster, "docker", "is full", |pool| pool.ready == size).await;
                let start = async {
                    cluster.cli("create box --template docker").await;
                    cluster.cli("exec box -- docker ps").await;
                };
                starts.push(seconds(start).await);
                cluster.cli("exec box -- docker pull tools").await;
                wait_pool(cluster, "docker", "is full again", |pool| pool.ready == size).await;
                let run = async {
                    cluster.cli("exec box -- docker run --rm tools true").await;
                };
                runs.push(seconds(run).await);
                cluster.cli("terminate box --wait").await;
            }
            report(&format!("{name}: from the create to the end of `docker ps`"), starts);
            report(&format!("{name}: `docker run` of a pulled image"), runs);
        }
        cluster.cli("template delete docker").await;
    });
}
