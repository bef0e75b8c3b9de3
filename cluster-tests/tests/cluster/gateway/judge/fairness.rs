//! A verdict depends neither on the host, nor on how streams are connected, nor on a broken checker.

use std::fs::{self, File};
use std::process::Command;

use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use serde_json::json;

use super::super::harness::Containers;
use super::assert_has;
use super::cases::{assert_statuses, judge, scripts};

/// Uses 0.2 s of CPU time.
const WORK: &str =
    "while read -r stat </proc/$$/stat; set -- $stat; [ $((${14} + ${15})) -lt 20 ]; do :; done";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn a_case_behaves_as_with_redirected_files() {
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let [input, output] = ["input", "output"].map(|name| containers.cluster.folder().join(name));
    let text = "één\r\ntwo\n";
    fs::write(&input, text).unwrap();
    for script in [
        "test -f /dev/stdin && test -f /dev/stdout && stat -Lc %s /dev/stdin",
        "cat; cat /dev/stdin >>/dev/stdout",
        "cat; printf X | dd of=/dev/stdout bs=1 seek=8 conv=notrunc",
        "echo draft; cat >/dev/stdout",
        "head -c 3000000 /dev/zero >&2; cat",
        "ulimit -s unlimited; ulimit -s",
    ] {
        let mut direct = Command::new("busybox");
        direct.args(["sh", "-c", script]).stdin(File::open(&input).unwrap());
        assert!(direct.stdout(File::create(&output).unwrap()).output().unwrap().status.success());
        let expected = fs::read_to_string(&output).unwrap();
        let cases = json!([{ "stdin": text, "expected_output": expected }, { "stdin": text }]);
        let job = judge(http, json!({ "command": script, "cases": cases, "comparison": "exact" })).await;
        assert_statuses(&job, "accepted accepted");
        assert_eq!(job["cases"][1]["stdout"], expected);
    }

    // The output counts neither as memory nor as a file.
    let large = json!([{ "stdin": "dd if=/dev/zero bs=64K count=800" }]);
    let job = judge(http, json!({ "cases": large, "memory_limit": "24MiB" })).await;
    assert_statuses(&job, "accepted");
    let job = judge(http, json!({ "cases": large })).await;
    assert!(job["peak_memory_bytes"].as_u64().unwrap() < 32 << 20, "{job}");
    assert_statuses(&judge(http, json!({ "cases": large, "file_size_limit": 100 })).await, "accepted");
    let cases = scripts(&["echo 123", "trap '' XFSZ; echo 1234 2>/dev/null; true"], "123");
    let job = judge(http, json!({ "cases": cases, "file_size_limit": 4, "max_output": 4 })).await;
    assert_statuses(&job, "accepted output_limit");

    let huge = "dd if=/dev/zero of=/dev/null bs=30000G count=1";
    let cases = scripts(&[huge, &format!("{huge}; echo $ONLINE_JUDGE"), "false"], "1");
    assert_statuses(&judge(http, json!({ "cases": cases })).await, "memory_limit accepted runtime_error");
}

/// The cluster inherits this thread's one CPU.
#[tokio::test]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn waiting_for_a_cpu_counts_towards_no_limit() {
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu().unwrap()).unwrap();
    sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let tool = json!({ "command": ["sh", "-c", WORK], "time_limit": 0.8 });
    let job = json!({
        "compile": tool, "command": format!("cat; {WORK}"), "time_limit": 0.8, "cases": [{}], "interactor": tool,
        "checker": tool,
    });
    for job in futures::future::join_all((0..8).map(|_| judge(http, job.clone()))).await {
        assert_statuses(&job, "accepted");
    }
    let cases = scripts(&["sleep 600", "while :; do :; done"], "");
    assert_statuses(
        &judge(http, json!({ "cases": cases, "time_limit": 0.2 })).await,
        "time_limit time_limit",
    );
    let throttled = json!({ "command": WORK, "cases": [{}], "time_limit": 0.8, "cpu_millis": 100 });
    assert_statuses(&judge(http, throttled).await, "time_limit");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn a_broken_tool_fails_the_job() {
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let cases = scripts(&["echo 7"], "7");
    for (command, cause) in [
        (json!(["sh", "absent"]), "absent"),
        (json!(["sh", "-c", "if then"]), "syntax error"),
        (json!(["bash", "-c", "if then"]), "syntax error"),
        (json!(["bash", "script"]), "not found"),
        (json!(["sh", "script"]), "not found"),
    ] {
        for role in ["checker", "interactor"] {
            let program = json!({ "command": command, "files": { "script": "compare $2 $3 || exit 1" } });
            let job = judge(http, json!({ "cases": cases, role: program })).await;
            assert!(job["status"] == "failed" && job["reason"].to_string().contains(cause), "{job}");
        }
    }
    let job = judge(http, json!({ "cases": cases, "compile": { "command": "cc a.c" } })).await;
    assert_has(&job, json!({ "status": "failed" }));

    let quoting = json!({ "command": ["sh", "-c", "cat >&2; exit 1"] });
    let cases = scripts(&["echo 'sh: syntax error'"], "7");
    assert_statuses(&judge(http, json!({ "cases": cases, "checker": quoting })).await, "wrong_answer");
}
