//! Host directories. The checks are shell functions in `cluster-tests/tests/scripts/containers/host_dirs.sh`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Command;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, ClusterOptions, Process, command_of, eventually};
use serde_json::json;
use test_containerd::Archive;
use test_networks::alone;

use super::rootless::Dev;
use crate::builds::harness::{BASE, import, options};
use crate::steps::step;

const SCRIPT: &str = "containers/host_dirs.sh";

/// Creates the directories on offer. `outside` is in none of them.
const PREPARE: &str = "
    mkdir shared docs docs/mounted project outside
    mount -t tmpfs -o nosuid tmpfs shared
    mount -t tmpfs tmpfs docs/mounted
    echo manual | tee docs/file >docs/mounted/file
    echo secret >outside/file
    echo source >project/file
    chown -R 1234:1234 project";

/// Agent `a0` has no user namespace and `a1` has one. Both offer `shared`, `docs` and `project`. `a2` offers nothing.
async fn cluster() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions { slots: 8, ..options(1, 3) }).await;
    fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
    run(Command::new("sh").args(["-ec", PREPARE]).current_dir(cluster.folder()));
    let top = cluster.folder().display().to_string();
    for (index, agent) in cluster.agents.iter_mut().enumerate() {
        agent.flags.extend([
            format!("--label=name=a{index}"),
            format!("--network-subnet=10.213.{index}.0/24"),
            "--runtime-class=real=runc".to_owned(),
        ]);
        agent.flags.extend((index == 1).then(|| "--userns".to_owned()));
        let offers = [
            format!("shared={top}/shared:rw"),
            format!("docs={top}/docs:namespace=default:namespace=other"),
            format!("project={top}/project:rw:owner"),
        ];
        agent.flags.extend(offers.iter().filter(|_| index < 2).map(|offer| format!("--host-dir={offer}")));
    }
    cluster.start_all().await;
    for namespace in ["default", "other"] {
        import(&cluster, namespace, &Archive::busybox().named(BASE)).await;
    }
    cluster
}

async fn end(cluster: Cluster) {
    step(&cluster, SCRIPT, &["unmount"]).await;
}

#[test]
#[ignore = "needs root, crun, runc, nft, iproute2, busybox and jq"]
fn two_agents_share_a_host_directory_that_another_namespace_cannot_mount() {
    alone(async || {
        let cluster = cluster().await;
        step(&cluster, SCRIPT, &["sandboxes_on_two_agents_see_each_others_writes"]).await;
        step(&cluster, SCRIPT, &["another_namespace_cannot_mount_it"]).await;
        step(&cluster, SCRIPT, &["templates_and_files_have_host_mounts"]).await;
        end(cluster).await;
    });
}

#[test]
#[ignore = "needs root, crun, runc, nft, iproute2, busybox, jq and Python"]
fn a_host_mount_reaches_nothing_else_and_keeps_its_restrictions() {
    alone(async || {
        let cluster = cluster().await;
        let app = Archive::busybox().with_config(json!({ "User": "app" })).named("localhost:1/app:1");
        import(&cluster, "default", &app).await;
        for agent in ["--agent-label=name=a0", "--agent-label=name=a1"] {
            for class in ["--runtime-class=runc", "--runtime-class=real"] {
                step(&cluster, SCRIPT, &["read_only_is_recursive", agent, class]).await;
                step(&cluster, SCRIPT, &["the_user_acts_as_the_owner", agent, class]).await;
            }
        }
        step(&cluster, SCRIPT, &["a_subdirectory_reaches_nothing_outside"]).await;
        step(&cluster, SCRIPT, &["a_swapped_subdirectory_reaches_nothing_outside"]).await;
        step(&cluster, SCRIPT, &["root_cannot_leave_a_setuid_program"]).await;
        end(cluster).await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, nft, iproute2, busybox and docker-registry"]
fn a_developer_without_root_edits_a_project_on_both_sides() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        let project = dev.cluster.folder().join("project");
        let prepare = "mkdir project; echo host >project/file; chown -R nobody: project";
        run(Command::new("sh").args(["-ec", prepare]).current_dir(dev.cluster.folder()));
        let banner = dev.start(&["--nodes=1", "--agents=1", "--host-dir=project=../project"]).await;
        assert!(banner.contains("--mount-host project:/PATH"), "{banner}");
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;

        let edit = "cd /work; echo box >>file; cp file new";
        dev.cluster.cli(&format!("run --image {BASE} --mount-host project:/work -- {edit}")).await;
        assert_eq!(fs::read_to_string(project.join("new")).unwrap(), "host\nbox\n");
        assert_eq!(fs::metadata(project.join("new")).unwrap().uid(), fs::metadata(&project).unwrap().uid());
        let refused =
            dev.cluster.try_cli(&format!("run --image {BASE} --mount-host project:/work:ro -- {edit}")).await;
        assert!(refused.code != Some(0) && format!("{refused:?}").contains("Read-only"), "{refused:?}");
        dev.end().await;
    });
}

/// bindfs stands in for the shared folder of a virtual machine, which has no idmapped mounts either.
#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox and bindfs"]
fn dev_with_root_offers_a_project_with_or_without_idmapped_mounts() {
    alone(async || {
        let mut cluster =
            Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, ..Default::default() }).await;
        "127.0.0.1:7600".clone_into(&mut cluster.nodes[0].api);
        let top = cluster.folder().to_owned();
        let prepare = "mkdir local remote shared setuid; echo host | tee local/file >remote/file
            chown -R 1234:1234 local remote; bindfs --create-for-user=1234 remote shared; bindfs -o suid remote setuid";
        run(Command::new("sh").args(["-ec", prepare]).current_dir(&top));

        let mut dev = command_of(cluster.binary());
        dev.args(["dev", "--nodes=1", "--agents=1"]).current_dir(&top);
        dev.args(["local", "shared", "setuid"].map(|name| format!("--host-dir={name}={name}")));
        let log = top.join("dev.log");
        cluster.nodes[0].process = Some(Process::start(dev, &log));
        eventually("`dev` is ready", || async {
            let printed = fs::read_to_string(&log).unwrap();
            if printed.contains("Ctrl-C") { Ok(()) } else { Err(printed) }
        })
        .await;
        import(&cluster, "default", &Archive::busybox().named(BASE)).await;
        for name in ["local", "shared"] {
            cluster
                .cli(&format!("run --image {BASE} --mount-host {name}:/work -- cat /work/file >/work/new"))
                .await;
            let new = top.join(name).join("new");
            assert_eq!(fs::read_to_string(&new).unwrap(), "host\n");
            assert_eq!(new.metadata().unwrap().uid(), 1234, "{name}");
        }

        // Without `nosuid`, the directory can only be read, and `dev` says how to change that.
        let copy = format!(
            "run --image {BASE} --mount-host setuid:/work -- cat /work/file; cp /work/file /work/other"
        );
        let refused = cluster.try_cli(&copy).await;
        assert!(
            refused.stdout.starts_with("host\n") && format!("{refused:?}").contains("Read-only"),
            "{refused:?}"
        );
        assert!(fs::read_to_string(&log).unwrap().contains("mount --bind -o nosuid"));
        assert_eq!(cluster.nodes[0].process.take().unwrap().terminate(), Some(0));
        run(Command::new("umount").args(["shared", "setuid"]).current_dir(&top));
    });
}
