//! Templates that E2B's SDKs build, and the built-in template `base`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, ClusterOptions, Process, command_of, eventually, eventually_for};
use sandkeeper_client::v1;
use serde_json::json;
use test_containerd::{Archive, Containerd, LOGIN, Registry};
use test_networks::alone;
use test_ports::Ports;

use super::harness::{Gateways, Scripts};
use crate::builds::harness::{BASE, DEBIAN, debian_archive, options, start};
use crate::builds::mirror::Mirror;
use crate::builds::upstream::DefaultBase;
use crate::conformance::network::{ALLOWED, World};

/// The scripts' SDKs have the token of a user who is confined to `default`, and their command line has an admin's.
async fn scripts(cluster: &Cluster, gateways: &Gateways) -> Scripts {
    Scripts::new(cluster, gateways)
        .env("SANDKEEPER_TEST_IMAGE", BASE)
        .env("SANDKEEPER_CA_FILE", cluster.ca_file())
        .env("SANDKEEPER_TOKEN", cluster.create_token("scripts", v1::Role::Admin, "").await)
}

#[test]
#[ignore = "needs root, loop devices, crun, containerd, docker-registry, Python and Node.js with the pinned packages"]
fn the_sdks_build_templates() {
    alone(|| async {
        let registry = Registry::authenticated();
        let private = registry.push(&Containerd::new(), &Archive::busybox(), "private:1");
        let cluster = start(ClusterOptions { slots: 32, ..options(1, 1) }).await;
        let gateways = Gateways::start(&cluster, 1).await;
        let login = format!("{private} {} {}", LOGIN.0, LOGIN.1);
        let scripts = scripts(&cluster, &gateways).await.env("SANDKEEPER_TEST_PRIVATE_IMAGE", login);
        scripts.pytest(&["test_templates.py"]).await;
        scripts.node_test(&["templates.test.mjs"]).await;
    });
}

#[test]
#[ignore = "a measurement"]
fn measure_a_namespace_holds_a_thousand_built_templates() {
    alone(|| async {
        let count = std::env::var("SANDKEEPER_TEST_TEMPLATES").unwrap_or_else(|_| "1000".to_owned());
        let cluster = start(ClusterOptions { slots: 32, ..options(1, 1) }).await;
        let gateways = Gateways::start(&cluster, 1).await;
        let scripts = scripts(&cluster, &gateways).await.env("SANDKEEPER_TEST_TEMPLATES", count);
        scripts.within(Duration::from_hours(1)).pytest(&["test_templates.py", "-k", "many_templates"]).await;
    });
}

#[test]
#[ignore = "needs root and crun"]
fn a_build_finishes_without_a_gateway() {
    alone(|| async {
        let world = World::start();
        let cluster = start(Mirror::options(1, 1)).await;
        let mut gateways = Gateways::start(&cluster, 2).await;
        let order = gateways.http(0).post("/v3/templates", &json!({"name": "orphan"})).await.json(202);
        gateways.kill(0);

        let build = format!("/templates/orphan/builds/{}", order["buildID"].as_str().unwrap());
        let command = format!("echo began; until wget -qO note http://{ALLOWED}/gate; do sleep 0.2; done");
        let steps = json!({"fromImage": BASE, "steps": [{"type": "RUN", "args": [command]}]});
        let started = gateways.http(1).post(&format!("/v2{build}"), &steps).await;
        assert_eq!(started.status, 202, "{}", started.text);
        let status = format!("{build}/status");
        eventually("the step runs", || async {
            let text = gateways.http(1).get(&status).await.text;
            if text.contains("\"began\"") { Ok(()) } else { Err(text) }
        })
        .await;
        gateways.kill(1);

        fs::write(world.pages().join("gate"), "finished").unwrap();
        eventually("the template exists", || async {
            let found = cluster.try_cli("template get orphan").await;
            if found.code == Some(0) { Ok(()) } else { Err(found.stderr) }
        })
        .await;
        assert_eq!(cluster.cli("run --template orphan -- cat /home/user/note").await.trim(), "finished");
        gateways.restart(0).await;
        assert_eq!(gateways.http(0).get(&status).await.json(200)["status"], "ready");
    });
}

/// A mirror with the tools of every template, and the flags that install `base` from it.
async fn mirror_for_base() -> (Mirror, [String; 3]) {
    let mirror = Mirror::start(&["hello", "extra", "sudo", "curl", "git", "jq", "procps", "iproute2"]).await;
    let flags = [
        format!("--build-arg=APT_MIRROR={}", mirror.apt_source),
        format!("--build-arg=PIP_INDEX_URL={}", mirror.pip_index),
        "--build-arg=PACKAGES=hello".to_owned(),
    ];
    (mirror, flags)
}

#[test]
#[ignore = "needs root, crun, debootstrap and Python with the pinned packages"]
fn base_is_installed_from_a_mirror() {
    let work = tempfile::tempdir().unwrap();
    let archive = debian_archive(work.path());
    alone(move || async move {
        let (_mirror, flags) = mirror_for_base().await;
        let cluster = start(Mirror::options(1, 1)).await;
        let gateways = Gateways::start(&cluster, 1).await;
        let with_credentials = |line: &str| {
            let mut command = cluster.command(line);
            command.env("SANDKEEPER_CA_FILE", cluster.ca_file()).env("SANDKEEPER_TOKEN", &gateways.token);
            command
        };
        run(with_credentials("image import").arg(archive));
        let install = format!("template install base --base-image {DEBIAN}");
        let offline = with_credentials(&install).args(&flags).arg("--build-network=none").output().unwrap();
        let names_the_cause = String::from_utf8_lossy(&offline.stderr).contains("give sandboxes egress");
        assert!(!offline.status.success() && names_the_cause, "{offline:?}");
        let error = String::from_utf8_lossy(&offline.stderr);
        let (_, logs) = error.rsplit_once("`sandkeeper ").unwrap();
        assert!(cluster.cli(logs.split('`').next().unwrap()).await.contains("] USER 0:0"));
        let unreachable = cluster.try_cli("template install base --base-image 127.0.0.1:1/debian:13").await;
        unreachable.failed_saying(&["cannot reach 127.0.0.1:1", "--base-image"]);

        cluster.cli(&format!("template create base --image {BASE} --env KEPT=yes -- exit 1")).await;
        run(with_credentials(&install).args(&flags));
        Scripts::new(&cluster, &gateways).pytest(&["test_base_template.py"]).await;
    });
}

/// `docker` shares the layers of `base`, so one cluster builds both.
#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox, docker-registry, skopeo, jq and debootstrap"]
fn base_and_docker_work_with_their_defaults() {
    let base = DefaultBase::download();
    alone(move || async move {
        let upstream = base.serve().await;
        let mut options = upstream.options();
        options.agent_flags.push("--allow-nesting".to_owned());
        let cluster = start(options).await;
        for (template, script) in [
            ("base", include_str!("../../scripts/templates/tools.sh")),
            ("docker", include_str!("../../scripts/templates/compose.sh")),
        ] {
            upstream.install(&cluster, template, &[]);
            run(&mut cluster.admin_command(&format!("run --deadline 10m --template {template} -- {script}")));
        }
    });
}

#[test]
#[ignore = "needs root, crun and debootstrap"]
fn dev_installs_base_once_and_keeps_it_warm() {
    let work = tempfile::tempdir().unwrap();
    let archive = debian_archive(work.path());
    alone(move || async move {
        let ((_mirror, flags), ports) = (mirror_for_base().await, Ports::consecutive(10));
        // `dev` takes the place of the cluster's only node.
        let mut cluster =
            Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, ..Default::default() }).await;
        fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
        let (binary, folder) = (cluster.binary().to_owned(), cluster.folder().to_owned());
        let dev = |base_image: &str| {
            let mut dev = command_of(&binary);
            dev.args(["dev", "--nodes=1", "--agents=1", "--runtime=oci", "--install=base", "--warm-min=1"]);
            dev.args(&flags)
                .args(World::agent_flags())
                .arg(format!("--base-port={}", ports.socket(0).port()));
            dev.args(["--base-image", base_image, "--data-dir"]).arg(folder.join("dev"));
            dev
        };
        let (archive, unreachable) = (archive.to_str().unwrap(), "127.0.0.1:1/debian:13");
        let build_log = folder.join("dev/logs/build-base.log");
        let fails_saying = |command: &mut Command, parts: &[&str]| {
            let output = command.output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.code() == Some(1) && parts.iter().all(|part| error.contains(part)),
                "{error}"
            );
        };
        fails_saying(&mut dev(unreachable), &["cannot reach 127.0.0.1:1", "--base-image"]);
        fails_saying(
            dev(archive).arg("--build-network=none"),
            &["give sandboxes egress", "logs/build-base.log"],
        );
        assert!(fs::read_to_string(&build_log).unwrap().contains("give sandboxes egress"));

        let stamp = folder.join("dev/template-base.stamp");
        let starts: [(&str, &str, &[&str], &str); 5] = [
            ("first", archive, &["--progress=auto"], "Built template"),
            ("other-flags", unreachable, &[], "already installed"),
            ("offline", archive, &["--no-cache", "--build-network=none"], "using the existing one"),
            ("upgraded", archive, &[], "Built template"),
            ("current", archive, &[], "already installed"),
        ];
        for (start, base_image, more, expected) in starts {
            let (log, mut command) = (folder.join(format!("{start}.log")), dev(base_image));
            command.args(more);
            let mut process = Process::start(command, &log);
            let printed = eventually_for(Duration::from_mins(6), "`dev` is ready", || {
                let printed = fs::read_to_string(&log).unwrap();
                assert!(!process.has_ended(), "{printed}");
                std::future::ready(if printed.contains("Ready in") { Ok(printed) } else { Err(printed) })
            })
            .await;
            let whole = fs::read_to_string(&build_log).unwrap();
            assert!(printed.contains(expected), "{start}: {printed}");
            if start == "first" {
                assert!(
                    whole.contains("\n  Setting up hello") && !printed.contains("\n  Setting up"),
                    "{printed}"
                );
                // This is how the stamp of another version differs.
                fs::write(&stamp, format!("old{}", fs::read_to_string(&stamp).unwrap())).unwrap();
            } else if start == "upgraded" {
                // The steps are printed under their titles, so only their output can be compared.
                let output: Vec<_> = whole.lines().filter(|line| line.starts_with("  ")).collect();
                assert!(
                    !output.is_empty() && output.iter().all(|line| printed.contains(line)),
                    "a file gets the whole output: {printed}"
                );
            }
            cluster.nodes[0].api = ports.socket(0).to_string();
            cluster.nodes[0].process = Some(process);
            assert!(cluster.cli("template list").await.contains("WARM"), "{printed}");
            assert_eq!(
                cluster.cli("run --template base -- id -un; hello").await.trim(),
                "user\nhello from apt"
            );
            assert_eq!(cluster.nodes[0].process.take().unwrap().terminate(), Some(0));
        }
    });
}
