//! The styles of checkers, scores, named files and compiled checkers, through the API.

use serde_json::{Value, json};

use super::super::harness::{Containers, IMAGE};
use super::assert_has;
use super::cases::{assert_statuses, judge, scripts};

fn scores(list: &Value) -> Vec<f64> {
    list.as_array().unwrap().iter().map(|part| part["score"].as_f64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn each_style_of_checker_scores_groups() {
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let shares = [("a", 1.0), ("a", 0.5), ("b", 1.0), ("b", 0.0), ("c", 1.0)];
    let cases = shares.map(|(group, share)| json!({ "stdin": format!("echo {share}"), "group": group }));
    let groups = json!([
        { "name": "a", "points": 20 },
        { "name": "b", "points": 30, "scoring": "sum", "depends_on": ["a"] },
        { "name": "c", "points": 50, "depends_on": ["b"] },
    ]);
    for checker in [
        json!({ "command": "echo points $(cat $2) so far >&2; exit 7", "max_points": 1 }),
        json!({ "command": "grep -vx 0 >$3score_multiplier.txt && exit 42; exit 43", "style": "icpc" }),
        json!({ "command": "cat $3", "style": "cms" }),
    ] {
        let job = judge(http, json!({ "cases": cases, "groups": groups, "checker": checker })).await;
        assert_statuses(&job, "accepted partially_accepted accepted wrong_answer skipped");
        assert_eq!(scores(&job["cases"]), [20.0, 10.0, 15.0, 0.0, 0.0]);
        assert_eq!(scores(&job["groups"]), [10.0, 15.0, 0.0]);
        assert_has(&job["summary"], json!({ "score": 25.0, "max_score": 100.0 }));
    }
    let checker = json!({ "command": "read n; echo \"partially correct ($n)\" >&2; exit $n" });
    let job = judge(http, json!({ "cases": scripts(&["echo 0", "echo 50"], ""), "checker": checker })).await;
    assert_statuses(&job, "wrong_answer partially_accepted");
    for (style, command, reason) in [
        ("icpc", "exit 0", "not 42 or 43"),
        ("icpc", "touch $3nextpass.in; exit 42", "more passes than the limit of 1"),
        ("cms", "echo nan", "not a number from 0 to 1"),
    ] {
        let job =
            judge(http, json!({ "cases": [{}], "checker": { "command": command, "style": style } })).await;
        assert!(job["status"] == "failed" && job["reason"].as_str().unwrap().contains(reason), "{job}");
    }
    for (field, value, named) in [
        ("cases", json!([{ "points": -1 }]), "cases[0].points"),
        ("cases", json!([{ "group": "a" }]), "cases[0].group"),
        ("cases", json!([{ "checker_args": ["a"] }]), "cases[0].checker_args"),
        ("groups", json!([{ "name": "a" }]), "groups[0].name"),
        ("input_file", json!("../a"), "input_file"),
        ("interactor", json!({ "command": "true", "style": "cms" }), "interactor.style"),
    ] {
        let mut job = json!({ "image": IMAGE, "command": "true", "cases": [{}] });
        job[field] = value;
        let reply = http.post("/sandbox/reserve", &job).await;
        assert!(reply.status == 400 && reply.text.contains(named), "{}", reply.text);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn a_case_may_have_named_files_or_several_passes() {
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let cases = [
        ": <>in; cat >out; echo YES >>out; echo noise",
        "echo no >out; echo yes >new; mv new out",
        "echo yes",
        "yes >out",
    ];
    let job = json!({
        "command": ["sh", "in"], "input_file": "in", "output_file": "out", "files": { "out": "yes" }, "ignore_case": true,
        "max_output": "1MiB", "cases": scripts(&cases, "yes"),
    });
    let job = judge(http, job).await;
    assert_statuses(&job, "accepted accepted wrong_answer output_limit");
    assert_has(&job["cases"][0], json!({ "stdout": "YES\n", "stderr": "noise\n" }));

    let validator = "cat $1; read n; printf \"$4$n\" >>$3judgemessage.txt; [ $n -ge 4 ] || echo $n >$3nextpass.in; exit 42";
    for role in ["checker", "interactor"] {
        let job = json!({
            "command": "set -C; : >state; read n; echo $((n + 1))",
            "cases": [{ "stdin": "1\n", "checker_args": ["a"] }, { "stdin": "3\n" }],
            role: { "command": validator, "style": "icpc", "max_passes": 3 },
        });
        let job = judge(http, job).await;
        assert_statuses(&job, "accepted accepted");
        assert_eq!([&job["cases"][0]["message"], &job["cases"][1]["message"]], ["a2a3a4", "4"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn a_checker_is_compiled_once_and_no_run_changes_it() {
    let containers = Containers::start().await;
    let http = &containers.gateways.http(0);
    let token = containers.cluster.create_token("other", sandkeeper_client::v1::Role::User, "other").await;
    let other = &http.with_token(&token);
    let built = async |http, source: &str| {
        let checker = json!({
            "files": { "build": format!("cat /proc/sys/kernel/random/uuid >/tmp/id; ln -s /tmp/id id; mkdir empty; {source}") },
            "compile": { "command": ["sh", "build"] },
            "command": "rmdir empty && cat id >&2 && echo changed >id && exit 42", "style": "icpc", "max_passes": 2,
        });
        let change = "echo changed >/tmp/id";
        let job = json!({ "compile": { "command": change }, "cases": [{ "stdin": change }], "checker": checker, "user": "root" });
        let job = judge(http, job).await;
        assert_statuses(&job, "accepted");
        job["cases"][0]["message"].as_str().filter(|id| id.len() == 36).unwrap().to_owned()
    };
    let (first, concurrent) = tokio::join!(built(http, ""), built(http, ""));
    assert_eq!([concurrent, built(http, "").await], [first.as_str(); 2]);
    assert_ne!(built(http, "true").await, first);
    assert_ne!(built(other, "").await, first);
    // An archive could not hide a file of the image.
    assert_ne!(built(http, "rm /bin/ls").await, built(http, "rm /bin/ls").await);
}
