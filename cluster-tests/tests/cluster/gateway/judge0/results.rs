//! The statuses and outputs of submissions that run.

use serde_json::{Value, json};

use super::{SUBMISSIONS, bash, start, zip};
use crate::gateway::harness::Http;

const NEEDS_BASE64: &str = "use base64_encoded=true";

async fn run(http: &Http, submission: &Value) -> Value {
    http.post(&format!("{SUBMISSIONS}?wait=true&fields=*"), submission).await.json(201)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn each_outcome_has_its_status() {
    let containers = start().await;
    let http = containers.gateways.http(0);
    let project = |compile| json!({ "language_id": 89, "additional_files": zip(&[("compile", compile), ("run", "cat out")]) });
    let arguments = json!({ "command_line_arguments": r#"a "b \"c" '' $d\ e"# });
    for (script, attributes, status, field, value) in [
        ("cat", json!({ "stdin": "é \nb\n\n", "expected_output": "é\nb" }), 3, "stdout", json!("é \nb\n\n")),
        ("true", json!({}), 3, "stdout", Value::Null),
        (
            "echo a >>f; cat f",
            json!({ "number_of_runs": 3, "expected_output": "a" }),
            3,
            "stdout",
            json!("a\n"),
        ),
        ("echo a >&2; echo b", json!({ "redirect_stderr_to_stdout": true }), 3, "stdout", json!("a\nb\n")),
        (r#"printf '%s|' "$@""#, arguments, 3, "stdout", json!(r#"a|b "c||$d e|"#)),
        (
            "cat d/f",
            json!({ "additional_files": zip(&[("./d/f", "x"), ("script.sh", "")]) }),
            3,
            "stdout",
            json!("x"),
        ),
        ("tail -n +2 /proc/net/route", json!({}), 3, "stdout", Value::Null),
        ("", project("echo built >out"), 3, "stdout", json!("built\n")),
        ("echo 'a  b'", json!({ "expected_output": "a b" }), 4, "message", Value::Null),
        ("echo a", json!({ "expected_output": "" }), 4, "exit_code", json!(0)),
        ("while :; do :; done", json!({ "cpu_time_limit": 0.1 }), 5, "message", json!("Time limit exceeded")),
        ("sleep 99", json!({ "wall_time_limit": "0.2" }), 5, "wall_time_limit", json!("0.2")),
        ("", project("echo bad >&2; exit 127"), 6, "compile_output", json!("bad\n")),
        ("kill -SEGV $$", json!({ "redirect_stderr_to_stdout": true }), 7, "exit_signal", json!(11)),
        ("yes é", json!({ "max_file_size": 1 }), 8, "stdout", json!("é\n".repeat(341))),
        ("exec yes >f", json!({}), 8, "exit_signal", json!(25)),
        ("kill -FPE $$", json!({}), 9, "exit_signal", json!(8)),
        ("kill -ABRT $$", json!({}), 10, "exit_signal", json!(6)),
        ("echo e >&2; exit 139", json!({ "number_of_runs": 2 }), 11, "stderr", json!("e\n")),
        ("kill $$", json!({}), 12, "exit_signal", json!(15)),
        (
            "a=a; while :; do a=$a$a; done",
            json!({ "memory_limit": 16_000 }),
            12,
            "message",
            json!("Memory limit exceeded"),
        ),
    ] {
        let result = run(&http, &bash(script, attributes)).await;
        assert_eq!((&result["status"]["id"], &result[field]), (&json!(status), &value), "{result}");
        assert_eq!(result["time"].is_string() && result["memory"].is_u64(), status != 6, "{result}");
    }
    for (language, missing) in [(50, "gcc"), (60, "go"), (62, "javac"), (63, "node"), (73, "rustc")] {
        let result = run(&http, &json!({ "language_id": language, "source_code": ";" })).await;
        assert!(result["status_id"] == 13 && result["message"].to_string().contains(missing), "{result}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun and bash-static"]
async fn any_gateway_returns_large_and_binary_data() {
    let containers = start().await;
    let (http, other) = (containers.gateways.http(0), containers.gateways.http(1));
    let path = |result: &Value| format!("{SUBMISSIONS}/{}", result["token"].as_str().unwrap());
    let text = "1234567\n".repeat(1 << 17);
    let result = run(&http, &bash("cat", json!({ "stdin": text, "expected_output": text }))).await;
    let found = other.get(&format!("{}?fields=stdin,stdout,status_id", path(&result))).await.json(200);
    assert!(found == json!({ "stdin": text, "stdout": text, "status_id": 3 }), "{:.200}", found.to_string());

    let result = run(&http, &bash(r"printf '\xfe'", json!({}))).await;
    let path = path(&result);
    for response in [result, other.get(&path).await.json(400)] {
        assert!(response["error"].as_str().unwrap().contains(NEEDS_BASE64));
    }
    let encoded = other.get(&format!("{path}?base64_encoded=true")).await.json(200);
    assert_eq!((&encoded["stdout"], encoded.as_object().unwrap().len()), (&json!("/g=="), 8));
    assert_eq!(other.delete(&path).await.json(200), encoded);
    assert_eq!(http.get(&path).await.status, 404);
}
