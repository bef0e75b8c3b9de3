//! The further limits of a job without cases.

use serde_json::json;
use test_containerd::Archive;

use super::super::harness::Containers;
use super::cases::judge;
use super::{assert_has, run, start};

#[tokio::test(flavor = "multi_thread")]
async fn each_limit_has_its_verdict() {
    let (gateways, _cluster) = start(1, 1, 4, 1).await;
    let http = gateways.http(0);
    for (job, expected) in [
        (
            json!({ "command": "while :; do :; done", "cpu_time_limit": 0.1, "time_limit": 600 }),
            json!({ "status": "time_limit", "signal": 9 }),
        ),
        (json!({ "command": "sleep 600", "cpu_time_limit": 0.05 }), json!({ "status": "time_limit" })),
        (
            json!({ "command": "yes", "max_output": 100_000, "output_limit": 2 }),
            json!({ "status": "output_limit", "stdout": "y\n" }),
        ),
        (json!({ "command": "echo 123", "max_output": 4 }), json!({ "status": "exited" })),
        (
            json!({ "command": "exec yes >out", "file_size_limit": 4, "collect": ["out", "missing", "."] }),
            json!({ "status": "output_limit", "signal": 25, "files": { "out": { "text": "y\ny\n", "truncated": false } } }),
        ),
        (
            json!({ "command": "kill -SEGV $$" }),
            json!({ "status": "exited", "exit_code": 139, "signal": 11 }),
        ),
        (json!({ "command": "exit 139" }), json!({ "exit_code": 139, "signal": null })),
        (
            json!({ "command": "ulimit -s; nproc", "stack_limit": "1MiB", "pin_cpu": true }),
            json!({ "stdout": "1024\n1\n" }),
        ),
        (json!({ "command": "test -f /dev/stdin && cat", "stdin": "a" }), json!({ "stdout": "a" })),
    ] {
        assert_has(&run(&http, &job).await, expected);
    }
    // This cluster has no volume store.
    let cut = run(&http, &json!({ "command": "seq 200000", "output_limit": "2MiB" })).await;
    assert_eq!((&cut["status"], &cut["stdout_truncated"]), (&json!("exited"), &json!(true)));
    assert!(cut["reason"].as_str().unwrap().contains("volume store"), "{}", cut["reason"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn containers_limit_processes_and_give_any_user_a_directory() {
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let forks = "echo >count; for i in 2 3 4 5 6 7 8 9; do sleep 600 & echo $i >count; done";
    let limited =
        judge(http, json!({ "command": forks, "process_limit": 4, "user": "root", "collect": ["count"] }))
            .await;
    // A helper of the supervisor that is just exiting can leave one more.
    assert!(["4\n", "5\n"].iter().any(|count| limited["files"]["count"]["text"] == *count), "{limited}");
    let deep = judge(http, json!({ "command": "ulimit -s", "memory_limit": "256MiB" })).await;
    assert_has(&deep, json!({ "stdout": "262144\n" }));

    let image = "sandkeeper.test/plain:1";
    containers.import(&Archive::busybox().named(image)).await;
    for (user, directory) in [("0", "/"), ("1234", "/tmp")] {
        let job = judge(
            http,
            json!({ "image": image, "user": user, "files": { "a": "pwd" }, "command": ["sh", "a"] }),
        )
        .await;
        assert_has(&job, json!({ "stdout": format!("{directory}\n") }));
    }
}
