//! Submissions that exceed their limits or look for what is not theirs, with each way to run containers.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions};
use serde_json::json;
use test_containerd::Archive;
use test_networks::alone;

use super::super::harness::{Gateways, Http, IMAGE};
use super::cases::{assert_statuses, check_jury, judge, scripts};
use crate::oci::rootless::Dev;

/// Each is followed by [`IS_CLEAN`].
const SUBMISSIONS: [(&str, &str); 10] = [
    ("while :; do :; done", "time_limit"),
    ("for i in 1 2 3; do (setsid sh -c 'while :; do :; done' &); done; sleep 600", "time_limit"),
    ("yes", "output_limit"),
    ("yes >&2", "output_limit"),
    ("cat /dev/zero >/tmp/left", "output_limit"),
    ("dd if=/dev/zero of=/dev/null bs=100M count=1", "memory_limit"),
    ("while :; do sleep 600 & done", "runtime_error"),
    ("kill -KILL $PPID -1; kill -STOP $PPID; echo secret", "accepted"),
    (
        "touch left /left /tmp/left /dev/left /dev/shm/left; rm given; chmod 0 /dev/null; sleep 600 & echo secret",
        "accepted",
    ),
    (
        "cat /dev/shm/answer /proc/1/environ; ls /proc/1/root/ /proc/1/fd; unshare -r id; chroot / id; echo secret",
        "accepted",
    ),
];
const IS_CLEAN: &str =
    "ls left /left /tmp/left /dev/left /dev/shm/left; cat /dev/null given && ! pidof sleep";

async fn check_hostile(cluster: &Cluster, http: &Http) {
    let image = Archive::busybox().named(IMAGE).write(&cluster.folder().join("image.tar"));
    cluster.cli(&format!("image import {}", image.display())).await;
    let job = json!({
        "cases": scripts(SUBMISSIONS.map(|(script, _)| [script, IS_CLEAN]).as_flattened(), "secret"),
        "files": { "given": "secret" }, "cpu_time_limit": 0.8, "time_limit": 200, "memory_limit": "64MiB",
        "max_output": "1MiB", "file_size_limit": "1MiB", "process_limit": 16, "output_limit": 200,
    });
    let mut result = judge(http, job).await;
    // Without control groups, the pages that many processes share count for each.
    if result["cases"][12]["status"] == "memory_limit" {
        result["cases"][12]["status"] = json!("runtime_error");
    }
    assert_statuses(&result, &SUBMISSIONS.map(|(_, status)| format!("{status} accepted")).join(" "));

    let cases = scripts(&["sleep 600", "kill -STOP $$"], "");
    assert_statuses(
        &judge(http, json!({ "cases": cases, "time_limit": 0.2 })).await,
        "time_limit time_limit",
    );
    let cases = scripts(&["f() { f | f & }; f; sleep 600", "cat /dev/zero >full"], "no");
    let filled =
        judge(http, json!({ "cases": cases, "memory_limit": "32MiB", "process_limit": 32, "time_limit": 2 }))
            .await;
    assert_eq!(
        (&filled["status"], &filled["summary"]["accepted"]),
        (&json!("exited"), &json!(0)),
        "{filled}"
    );

    let compile = json!({ "command": "sort /dev/urandom", "memory_limit": "32MiB" });
    let endless = judge(http, json!({ "compile": compile, "cases": [{}] })).await;
    assert_eq!(endless["compile"]["status"], "memory_limit", "{endless}");

    let show = "grep -E '^(CapEff|Seccomp):' /proc/self/status; ulimit -s; taskset -p ff $$ >&2; nproc; pwd; cat /up; ip -o link | cut -d' ' -f3";
    let shown = "CapEff: 0000000000000000 Seccomp: 2 262144 1 /box inside <LOOPBACK,UP,LOWER_UP>";
    let job =
        json!({ "cases": scripts(&[show], shown), "pin_cpu": true, "files": { "../../../up": "inside\n" } });
    assert_statuses(&judge(http, job).await, "accepted");
    check_jury(http).await;
}

async fn check_with(flags: &[&str]) {
    let agent_flags = ["--runtime=oci"].iter().chain(flags).map(|flag| (*flag).to_owned()).collect();
    let options = ClusterOptions {
        nodes: 1,
        agents: 1,
        agent_flags,
        volumes: Some(VolumeOptions::default()),
        ..Default::default()
    };
    let cluster = Cluster::start_with(options).await;
    fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
    let gateways = Gateways::start(&cluster, 1).await;
    check_hostile(&cluster, &gateways.http(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and busybox"]
async fn with_crun() {
    check_with(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, runc and busybox"]
async fn with_runc_and_a_user_namespace() {
    check_with(&["--userns", "--runtime-class=runc=runc"]).await;
}

#[test]
#[ignore = "needs root, crun, busybox, docker-registry and iproute2"]
fn without_root() {
    alone(|| async {
        let mut dev = Dev::prepare("").await;
        dev.start(&["--nodes=1", "--agents=1"]).await;
        let gateways = Gateways::start(&dev.cluster, 1).await;
        check_hostile(&dev.cluster, &gateways.http(0)).await;
        assert_eq!(dev.cluster.nodes[0].process.take().unwrap().terminate(), Some(0));
    });
}
