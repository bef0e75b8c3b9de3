//! The verdicts and measurements of both runtimes.

use cluster_tests::{Cluster, eventually};
use sandkeeper_client::v1;
use serde_json::{Value, json};
use test_containerd::Archive;

use super::super::harness::{Containers, Http, IMAGE};
use super::{assert_has, run, start, wait_counts};

const MIB: u64 = 1 << 20;

/// Runs `job` with the fields of `place`.
async fn run_in(http: &Http, place: &Value, mut job: Value) -> Value {
    job.as_object_mut().unwrap().extend(place.as_object().unwrap().clone());
    run(http, &job).await
}

async fn check_verdicts(http: &Http, place: &Value) {
    let run = |job| run_in(http, place, job);
    let input = "x".repeat(500 * 1024);
    let files = json!({
        "bin/main": { "text": "#!/bin/sh\ncat - data; echo oops >&2; exit 3", "executable": true },
        "data": { "base64": "/w==" },
    });
    let (exited, echoed, unread, background, signalled, slow, missing, unwritable) = tokio::join!(
        run(json!({
            "command": ["bin/main"], "files": files, "stdin": { "base64": "aGk=" }, "collect": ["data", "none"],
        })),
        run(json!({ "command": "cat; echo end >&2", "stdin": input, "output_limit": 4 })),
        run(json!({ "command": "head -c 3000000 /dev/zero >&2", "stdin": input, "output_limit": 1 })),
        run(json!({ "command": "sleep 600 & echo left", "time_limit": 600 })),
        run(json!({ "command": "kill -KILL $$", "memory_limit": "64MiB" })),
        run(json!({ "command": "trap '' TERM; echo begun; while :; do :; done", "time_limit": "1500ms" })),
        run(json!({ "command": ["no-such-program"] })),
        run(json!({ "command": "true", "files": { "a": "", "a/b": "" } })),
    );
    let output =
        json!({ "stdout": "hi\u{fffd}", "stdout_base64": "aGn/", "stderr": "oops\n", "stderr_base64": null });
    assert_has(&exited, output);
    assert_has(&exited, json!({ "status": "exited", "exit_code": 3, "signal": null, "reason": "" }));
    let files = json!({ "data": { "base64": "/w==", "truncated": false } });
    assert_has(&exited, json!({ "files": files, "cases": [], "compile": null, "summary": null }));
    assert_has(
        &echoed,
        json!({ "stdout": "xxxx", "stdout_truncated": true, "stderr": "end\n", "stderr_truncated": false }),
    );
    assert_has(&unread, json!({ "status": "exited", "exit_code": 0, "stderr_truncated": true }));
    assert_has(&background, json!({ "status": "exited", "exit_code": 0, "stdout": "left\n" }));
    assert_has(&signalled, json!({ "status": "exited", "exit_code": 137, "signal": 9 }));
    assert_has(&slow, json!({ "status": "time_limit", "stdout": "begun\n" }));
    let (wall_time, cpu_time) = (slow["wall_time"].as_f64().unwrap(), slow["cpu_time"].as_f64().unwrap());
    assert!(wall_time >= 1.5 && cpu_time > 0.0 && cpu_time < wall_time * 1.5, "{slow}");
    for (job, cause) in [(missing, "no-such-program"), (unwritable, "a/b")] {
        assert_has(&job, json!({ "status": "failed", "exit_code": null }));
        assert!(job["reason"].as_str().unwrap().contains(cause), "{job}");
    }
}

async fn check_memory(http: &Http, place: &Value) {
    let run = |job| run_in(http, place, job);
    let fill = "dd if=/dev/zero of=/dev/null bs=32M count=1";
    // With a much lower limit, the kernel may kill a debug build's supervisor, which maps more than that.
    let overfill = "dd if=/dev/zero of=/dev/null bs=128M count=1";
    let (small, large, killed, hidden) = tokio::join!(
        run(json!({ "command": "true" })),
        run(json!({ "command": fill, "memory_limit": 64 * MIB })),
        run(json!({ "command": overfill, "memory_limit": "64MiB" })),
        run(json!({ "command": format!("{overfill}; echo fine"), "memory_limit": "64MiB" })),
    );
    let peak = |job: &Value| job["peak_memory_bytes"].as_u64().unwrap_or_else(|| panic!("{job}"));
    assert!(peak(&small) < 16 * MIB, "{small}");
    assert!(large["status"] == "exited" && (30 * MIB..48 * MIB).contains(&peak(&large)), "{large}");
    assert_has(&killed, json!({ "status": "memory_limit", "exit_code": 137 }));
    assert_has(&hidden, json!({ "status": "memory_limit", "exit_code": 0, "stdout": "fine\n" }));
}

/// The grace period is longer than the test waits, so the sandbox must exit on SIGTERM.
async fn check_pause(cluster: &Cluster, image: &str) {
    let request = v1::CreateSandboxRequest {
        name: "pause".to_owned(),
        image: image.to_owned(),
        command: vec![":pause".to_owned()],
        termination_grace: Some(prost_types::Duration { seconds: 3600, nanos: 0 }),
        ..v1::CreateSandboxRequest::default()
    };
    let sandbox = cluster.client().create(request).await.unwrap().sandbox.unwrap();
    cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Running).await;
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn processes_get_their_verdicts() {
    let (gateways, cluster) = start(1, 1, 4, 1).await;
    let http = gateways.http(0);
    check_verdicts(&http, &json!({})).await;
    check_pause(&cluster, "").await;

    cluster.cli("template create warm --warm-min 1 -- exec sleep 600").await;
    let instance = eventually("an instance is warm", || async {
        let request = v1::ListSandboxesRequest { include_warm: true, ..v1::ListSandboxesRequest::default() };
        let mut found = cluster.client().list(request).await.unwrap().sandboxes;
        found
            .pop()
            .filter(|one| one.phase() == v1::Phase::Running)
            .ok_or_else(|| "none is running".to_owned())
    })
    .await;
    let claimed = run(&http, &json!({ "template": "warm", "command": "echo warm" })).await;
    assert_has(&claimed, json!({ "id": instance.sandbox_id, "stdout": "warm\n" }));
    wait_counts(&http, [4, 0, 0, 4]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and control groups"]
async fn the_memory_of_processes_is_measured_and_limited() {
    let (gateways, _cluster) = start(1, 1, 4, 1).await;
    check_memory(&gateways.http(0), &json!({})).await;
    wait_counts(&gateways.http(0), [4, 0, 0, 4]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd and bash-static"]
async fn containers_get_their_verdicts() {
    for containerd in [None, Some(test_containerd::Containerd::new())] {
        let options = cluster_tests::ClusterOptions { nodes: 1, slots: 64, ..Default::default() };
        Box::pin(check_containers(Containers::start_on(containerd, options, 1).await)).await;
    }
}

async fn check_containers(containers: Containers) {
    let http = containers.gateways.http(0);
    check_verdicts(&http, &json!({ "image": IMAGE })).await;
    check_memory(&http, &json!({ "template": "base" })).await;

    let network =
        run(&http, &json!({ "image": IMAGE, "command": "id -un; ls /sys/class/net", "user": "root" })).await;
    assert_has(&network, json!({ "status": "exited", "stdout": "root\nlo\n" }));

    // The image has no shell and no sleep, and its entrypoint does not exist.
    let bare = "sandkeeper.test/bare:latest";
    let config = json!({ "Entrypoint": ["/init"], "Env": ["S6_KEEP_ENV=1"] });
    let archive = Archive::scratch().named(bare).with_config(config);
    containers.import(&archive).await;
    let job = run(&http, &json!({ "image": bare, "command": ["/busybox", "echo", "bare"] })).await;
    assert_has(&job, json!({ "status": "exited", "stdout": "bare\n" }));

    check_pause(&containers.cluster, bare).await;
    wait_counts(&http, [64, 0, 0, 64]).await;
    assert!(containers.containerd.iter().all(|containerd| containerd.containers().is_empty()));
}
