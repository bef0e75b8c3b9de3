//! Agent frameworks: the examples of their guides, the wheel's adapters, and Harbor during failovers.
//!
//! `SANDKEEPER_TEST_FRAMEWORKS` names the directory that `cluster-tests/tests/scripts/gateway/frameworks/install.sh` has filled.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_tests::scripts::{python, repository, run};
use cluster_tests::{Cluster, ClusterOptions, eventually_for, scrape};
use sandkeeper_client::v1;
use test_containerd::{Archive, Containerd, Registry};
use test_networks::alone;

use super::harness::{Gateways, Scripts, offer_devices};
use super::interpreter::harness::Packages;
use super::laptop::Laptop;
use crate::builds::harness::{BASE, docker_root, options, pack, start};
use crate::builds::mirror::Mirror;
use crate::builds::upstream::{DefaultBase, Upstream};
use crate::conformance::network::{ALLOWED, FORBIDDEN, World};

const TIME_LIMIT: Duration = Duration::from_mins(20);

/// The scripts' command line has an admin's token.
async fn scripts(cluster: &Cluster, gateways: &Gateways) -> Scripts {
    Scripts::new(cluster, gateways)
        .within(TIME_LIMIT)
        .env("SANDKEEPER_TEST_IMAGE", BASE)
        .env("SANDKEEPER_CA_FILE", cluster.ca_file())
        .env("SANDKEEPER_TOKEN", cluster.create_token("scripts", v1::Role::Admin, "").await)
}

#[test]
#[ignore = "needs root, crun, debootstrap, Python with the pinned packages and the frameworks"]
fn the_examples_of_the_guides_work() {
    let packages = Packages::download();
    alone(move || async move {
        let world = World::start();
        let flags = packages.serve(&world).await.join("\n");
        let cluster = start(Mirror::options(1, 1)).await;
        let gateways = Gateways::start(&cluster, 1).await;
        run(cluster.admin_command("image import --name debian:12").arg(packages.base_image()));
        let scripts = scripts(&cluster, &gateways).await.env("SANDKEEPER_TEST_INSTALL_FLAGS", flags);
        scripts.pytest(&["../frameworks/test_guides.py"]).await;
    });
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, docker-registry, skopeo, jq, debootstrap, libnss-myhostname, Node.js and the frameworks"]
fn published_clients_pass_their_own_tests() {
    let base = DefaultBase::download();
    alone(move || async move {
        let upstream = base.serve().await;
        let mut flags = Upstream::network_flags().to_vec();
        flags.push(format!("--registry-mirror={}", upstream.mirror()));
        flags.push("--install=base,desktop,judge".to_owned());
        let mut laptop = Laptop::start(&flags).await;
        laptop.scripts = laptop.scripts.within(TIME_LIMIT);
        laptop.scripts.pytest(&["../frameworks/test_clients.py"]).await;
        laptop.cluster.cli("quota set --public-traffic").await;
        laptop.scripts.node_test(&["computesdk.mjs"]).await;
        laptop.stop();
    });
}

/// Runs these Python tests on an agent that allows nesting, and has stand-in devices.
fn test_with_docker(slots: u64, files: &'static [&'static str]) {
    let root = docker_root();
    alone(move || async move {
        let world = World::start();
        // An empty package mirror suffices, because the root has Docker.
        fs::write(world.pages().join("Packages"), "").unwrap();
        let mut options = ClusterOptions { slots, ..Mirror::options(1, 1) };
        options.agent_flags.push("--allow-nesting".to_owned());
        let mut cluster = start(options).await;
        offer_devices(&mut cluster).await;
        let gateways = Gateways::start(&cluster, 1).await;
        run(cluster.admin_command("image import --name docker-root").arg(pack(&root, cluster.folder())));
        let scripts = scripts(&cluster, &gateways).await.within(2 * TIME_LIMIT);
        let scripts = scripts.env("SANDKEEPER_TEST_WEB_SERVERS", format!("{ALLOWED},{FORBIDDEN}"));
        scripts.env("SANDKEEPER_TEST_DOCKER_ROOT", &root).pytest(files).await;
    });
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, jq, loop devices, debootstrap, Python with the pinned packages and the frameworks"]
fn the_wheels_adapters_run_harbor_and_inspect() {
    test_with_docker(
        3,
        &[
            "../frameworks/test_harbor.py",
            "../frameworks/test_inspect.py",
            "../frameworks/test_compose_images.py",
        ],
    );
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, jq, loop devices, debootstrap, Python with the pinned packages and the frameworks"]
fn the_wheels_adapters_give_the_results_of_the_frameworks_docker_providers() {
    test_with_docker(16, &["../frameworks/test_as_docker.py"]);
}

#[test]
#[ignore = "needs root, crun, containerd, docker-registry, bash-static, Python with the pinned packages and the frameworks"]
fn harbor_and_inspect_load_pulled_images_on_demand() {
    alone(|| async {
        let metrics = "127.0.0.1:7700";
        let mut options = options(1, 1);
        options.server_flags.push("--index-agents=*".to_owned());
        options.agent_flags.push(format!("--listen-http={metrics}"));
        let cluster = start(options).await;
        let gateways = Gateways::start(&cluster, 1).await;
        let registry = Registry::anonymous();
        let base = Archive::busybox().with_file("bin/bash", &fs::read("/bin/bash-static").unwrap());
        let names = ["harbor", "inspect"].map(|name| {
            let image = base.clone().with_file("root/note", name.as_bytes());
            registry.push(&Containerd::new(), &image, &format!("{name}:1"))
        });
        cluster.cli(&format!("image pull --wait {}", names.join(" "))).await;
        drop(registry);
        let scripts = scripts(&cluster, &gateways).await.env("SANDKEEPER_TEST_PREBUILT", names.join(","));
        scripts.pytest(&["../frameworks/test_prebuilt.py"]).await;
        assert!(scrape(metrics).await.unwrap()["sandkeeper_agent_image_on_demand_starts_total"] >= 2.0);
    });
}

/// Kills the leader whenever the file `request` appears, and removes the file once all nodes are back.
async fn kill_leaders(cluster: &mut Cluster, request: &Path) {
    loop {
        eventually_for(TIME_LIMIT, "the script asks for a failover", || {
            std::future::ready(fs::metadata(request).map_err(|error| error.to_string()))
        })
        .await;
        let leader = cluster.wait_leader().await;
        cluster.kill_node(leader);
        assert_ne!(cluster.wait_leader().await, leader);
        cluster.start_node(leader);
        cluster.wait_ready().await;
        fs::remove_file(request).unwrap();
    }
}

#[test]
#[ignore = "needs root, crun, Python with the pinned packages and the frameworks"]
fn harbor_solves_twenty_tasks_while_leaders_are_killed() {
    alone(|| async {
        // Eight trials do not fit on one agent.
        let mut cluster = start(ClusterOptions { slots: 7, ..options(3, 2) }).await;
        let gateways = Gateways::start(&cluster, 1).await;
        let request = cluster.folder().join("kill-leader");
        let scripts = scripts(&cluster, &gateways).await.env("KILL_LEADER", &request);
        tokio::select! {
            () = scripts.pytest(&["../frameworks/test_harbor_failover.py"]) => {}
            () = kill_leaders(&mut cluster, &request) => {}
        }
    });
}

#[test]
#[ignore = "needs Python with the pinned packages and the frameworks"]
fn the_adapters_match_the_types_of_harbor_and_inspect() {
    let frameworks =
        std::env::var_os("SANDKEEPER_TEST_FRAMEWORKS").expect("SANDKEEPER_TEST_FRAMEWORKS is set");
    let mut mypy = Command::new(python());
    // Harbor has type annotations, but does not declare them.
    mypy.args(["-m", "mypy", "--strict", "--follow-untyped-imports", "--python-version", "3.12"]);
    mypy.arg("--cache-dir").arg(Path::new(&frameworks).join("mypy"));
    mypy.arg("--python-executable").arg(Path::new(&frameworks).join("common/bin/python"));
    run(mypy.arg("deploy/python/sandkeeper").current_dir(repository()));
}
