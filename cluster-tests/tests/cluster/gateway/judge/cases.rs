//! Compilers, cases, checkers and interactors. The programs are scripts for busybox.

use cluster_tests::{ClusterOptions, Security, eventually};
use serde_json::{Value, json};

use super::super::harness::{Containers, Http, IMAGE, Reply};
use super::{assert_has, run, submit, wait_counts};
use crate::oci::processes_with;

/// Runs a job in [`IMAGE`]. By default each case's input is a script.
pub(super) async fn judge(http: &Http, fields: Value) -> Value {
    let mut job = json!({ "image": IMAGE, "command": ["sh"] });
    job.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    run(http, &job).await
}

pub(super) fn scripts(scripts: &[&str], expected: &str) -> Value {
    scripts.iter().map(|script| json!({ "stdin": script, "expected_output": expected })).collect()
}

#[track_caller]
pub(super) fn assert_statuses(job: &Value, expected: &str) {
    let cases = job["cases"].as_array().unwrap_or_else(|| panic!("{job}"));
    let found: Vec<_> = cases.iter().map(|case| case["status"].as_str().unwrap()).collect();
    assert_eq!(found.join(" "), expected, "{job}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn cases_are_compiled_once_and_compared() {
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let cases = scripts(
        &["./built; cp /tmp/id out", "echo 1 2.001; cp /tmp/id out", "echo 1 3", "exit 139", "kill -SEGV $$"],
        "1\n2\n",
    );
    let mut job = json!({
        "files": { "src/main": "#!/bin/sh\necho 1 2" }, "cases": cases, "tolerance": 0.01, "collect": ["out", "/dev/zero"],
        "compile": { "command": "cp src/main built; chmod +x built; cat /proc/sys/kernel/random/uuid >/tmp/id; cat /tmp/id" },
    });
    let all = judge(http, job.clone()).await;
    assert_statuses(&all, "accepted accepted wrong_answer runtime_error runtime_error");
    assert_has(
        &all,
        json!({ "status": "exited", "summary": { "verdict": "wrong_answer", "accepted": 2, "total": 5 } }),
    );
    for case in [0, 1] {
        assert_eq!(
            all["cases"][case]["files"],
            json!({ "out": { "text": all["compile"]["stdout"], "truncated": false } })
        );
    }
    assert_has(&all["cases"][2], json!({ "message": r#"token 2: expected "2", found "3""#, "files": {} }));
    assert_has(&all["cases"][3], json!({ "exit_code": 139, "signal": null }));
    assert_has(&all["cases"][4], json!({ "exit_code": 139, "signal": 11 }));

    (job["stop_on_failure"], job["tolerance"]) = (json!(true), Value::Null);
    assert_statuses(&judge(http, job.clone()).await, "accepted wrong_answer skipped skipped skipped");
    job["compile"] = json!({ "command": "echo typo >&2; exit 1" });
    let broken = judge(http, job).await;
    assert_statuses(&broken, &["skipped"; 5].join(" "));
    assert_eq!(
        (&broken["status"], &broken["compile"]["stderr"]),
        (&json!("compile_error"), &json!("typo\n"))
    );

    let single =
        judge(http, json!({ "compile": { "command": "id -un >a" }, "stdin": "cat a; pwd; exit 3" })).await;
    assert_has(&single, json!({ "status": "exited", "exit_code": 3, "stdout": "user\n/home/user\n" }));
    let missing = judge(http, json!({ "compile": { "command": ["cc"] } })).await;
    assert!(
        missing["status"] == "failed" && missing["reason"].as_str().unwrap().contains("cc: No such"),
        "{missing}"
    );
    assert_eq!(judge(http, json!({ "command": ["python3"], "cases": [{}] })).await["status"], "failed");
    // The submission reads to the end of its input before it responds.
    let interactor = json!({ "command": ["sh", "-c", "cat $0; exec >&-; read -r reply"] });
    let cases = scripts(&["echo done", "exec yes"], "");
    let job =
        json!({ "command": "eval $(cat)", "interactor": interactor, "cases": cases, "max_output": "1MiB" });
    assert_statuses(&judge(http, job).await, "accepted output_limit");
    let on_host = json!({ "command": "true", "cases": [{}] });
    assert!(
        http.post("/sandbox/reserve", &on_host).await.json(400)["message"]
            .as_str()
            .unwrap()
            .contains("need an image")
    );

    let marker = format!("marker-{}", containers.gateways.address(0).port());
    let endless = submit(
        http,
        &json!({ "image": IMAGE, "command": ["sh", "-c", "sleep 600; :", marker], "cases": [{}] }),
    )
    .await;
    let wait = |is_gone: bool| {
        let marker = &marker;
        eventually("the case starts, or ends", move || async move {
            let found = processes_with(marker);
            if found.is_empty() == is_gone { Ok(()) } else { Err(format!("{found:?}")) }
        })
    };
    wait(false).await;
    assert_eq!(http.delete(&endless).await.status, 204);
    wait(true).await;
    wait_counts(http, [64, 0, 0, 64]).await;
}

pub(super) async fn check_jury(http: &Http) {
    let check = r#"grep -q echo "$1" || exit 3; echo "got $(cat "$2")" >&2; [ $(cat "$2") -gt $(cat "$3") ]"#;
    let checker = json!({ "files": { "src": check }, "compile": { "command": "cp src check" }, "command": ["sh", "check"] });
    let cases = scripts(&["test -e check || echo 7", "echo 3", "exit 1", "printf 9", "echo 9"], "5");
    let checked = judge(http, json!({ "checker": checker, "cases": cases })).await;
    assert_statuses(&checked, "accepted wrong_answer runtime_error skipped skipped");
    assert_has(
        &checked,
        json!({ "status": "failed", "reason": "case 4: the checker failed: exited with code 3" }),
    );
    assert_eq!(checked["cases"][1]["message"], "got 3");

    // The submission runs the first line that it is sent, and never reads the farewell.
    let talk = r#"cat "$1"; echo; read -r reply || exit 8; [ "$reply" != 0 ] || exit 1; echo "$reply" >"$2"; seq 30000"#;
    let cases = scripts(
        &["echo 7", "echo 3", "echo 0; sleep 600", "kill -ABRT $$", "true", "echo 7; while :; do :; done"],
        "5",
    );
    let job = json!({
        "command": r#"read -r line; eval "$line""#, "cases": cases, "cpu_time_limit": 0.3, "time_limit": 200,
        "interactor": { "command": ["sh", "-c", talk, "talk"] }, "checker": checker, "pin_cpu": true,
    });
    assert_statuses(
        &judge(http, job).await,
        "accepted wrong_answer wrong_answer runtime_error wrong_answer time_limit",
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn a_secured_cluster_moves_cases_and_results_through_blobs() {
    let options = ClusterOptions { nodes: 1, security: Security::Secured, ..ClusterOptions::default() };
    let containers = Containers::start_with(options, 1).await;
    let http = &containers.gateways.http(0);
    let text = |number: usize| format!("{number:0400}");
    let cases: Value = (0..1_000)
        .map(|number| json!({ "stdin": text(number), "expected_output": text(number.min(998)) }))
        .collect();
    let many = judge(http, json!({ "command": ["cat"], "cases": cases })).await;
    assert_eq!(
        many["summary"],
        json!({ "verdict": "wrong_answer", "accepted": 999, "total": 1_000 }),
        "{}",
        many["reason"]
    );
    assert_eq!(many["cases"][999]["stdout"], text(999));

    // Root owns the cached file, but cannot change it for later cases.
    let blob = Reply::to(http.request("POST", "/v1/blobs").body("intact")).await.json(201);
    let case = json!({ "stdin": { "blob": blob["digest"] }, "expected_output": "intact" });
    let command = "cat /dev/stdin; echo changed >/dev/stdin; chmod 0 /dev/stdin; true";
    let job = json!({ "image": IMAGE, "command": command, "user": "root", "cases": [case, case] });
    assert_statuses(&judge(http, job.clone()).await, "accepted accepted");
    let other = containers.cluster.create_token("other", sandkeeper_client::v1::Role::User, "other").await;
    http.with_token(&other).post("/sandbox/reserve", &job).await.json(404);
}
