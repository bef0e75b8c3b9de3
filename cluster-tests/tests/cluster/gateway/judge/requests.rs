//! Bad input, retries, namespaces and retention.

use cluster_tests::eventually;
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::super::harness::{Http, Reply};
use super::{assert_has, run, start, submit, wait_counts};

/// Asserts that a job with the fields of `valid` and `body` is rejected because of `field`.
async fn assert_invalid(http: &Http, valid: &Value, field: &str, mut body: Value) {
    for (name, value) in valid.as_object().unwrap() {
        body.as_object_mut().unwrap().entry(name).or_insert_with(|| value.clone());
    }
    let reply = http.post("/sandbox/reserve", &body).await;
    assert!(reply.text.contains(&format!("{field}: ")), "{field}: {}", reply.text);
    assert_eq!(reply.json(400)["field"], field);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_checked_and_jobs_clean_themselves_up() {
    let (gateways, cluster) = start(1, 1, 2, 1).await;
    let http = gateways.http(0);
    let expiring = submit(&http, &json!({ "command": "true", "retention": 1 })).await;

    for (field, body) in [
        ("command", json!({ "command": 1 })),
        ("command", json!({ "command": " " })),
        ("timelimit", json!({ "timelimit": 1 })),
        ("time_limit", json!({ "time_limit": 0 })),
        ("time_limit", json!({ "time_limit": "2h" })),
        ("memory_limit", json!({ "memory_limit": 256 })),
        ("memory_limit", json!({ "memory_limit": "256m" })),
        ("output_limit", json!({ "output_limit": (16 << 20) + 1 })),
        ("retention", json!({ "retention": "25h" })),
        ("queue_timeout", json!({ "queue_timeout": "99y" })),
        ("pool", json!({ "pool": "A B" })),
        ("image", json!({ "image": "a", "template": "b" })),
        ("stdin.base64", json!({ "stdin": { "base64": "?" } })),
        ("files.a", json!({ "files": { "a": { "executable": true } } })),
        ("files.a", json!({ "files": { "a": 1 } })),
    ] {
        assert_invalid(&http, &json!({ "command": "true" }), field, body).await;
    }
    let both = http.post("/sandbox/reserve", &json!({ "command": [], "time_limit": 0 })).await.json(400);
    assert!(both["message"].as_str().unwrap().contains("; time_limit: "), "{both}");
    assert_eq!(http.get("/sandbox/status?wait=true").await.json(400)["field"], "wait");
    http.without_token().get("/sandbox/status").await.json(401);

    let keyed = |command: &str| {
        let request = http.json_request("POST", "/sandbox/reserve?wait=true", &json!({ "command": command }));
        Reply::to(request.header("Idempotency-Key", "key"))
    };
    let first = keyed("echo $SANDKEEPER_SANDBOX_ID").await.json(200);
    let id = first["id"].as_str().unwrap();
    assert_eq!(first["stdout"], format!("{id}\n"));
    assert_eq!(keyed("echo $SANDKEEPER_SANDBOX_ID").await.json(200), first);
    assert_eq!(keyed("another").await.status / 100, 4);

    let path = format!("/sandbox/jobs/{id}");
    let other = http.with_token(&cluster.create_token("other", v1::Role::User, "other").await);
    other.get(&path).await.json(404);
    other.delete(&path).await.json(404);
    other.get("/sandbox/status?namespace=default").await.json(403);
    let viewer = http.with_token(&cluster.create_token("viewer", v1::Role::Viewer, "default").await);
    viewer.post("/sandbox/reserve", &json!({ "command": "true" })).await.json(403);
    viewer.get(&path).await.json(403);
    let theirs = run(&other, &json!({ "command": "true" })).await;
    assert_has(&theirs, json!({ "status": "exited", "namespace": "other" }));
    let theirs = format!("/sandbox/jobs/{}", theirs["id"].as_str().unwrap());
    let admin = http.with_token(&cluster.create_token("admin", v1::Role::Admin, "").await);
    admin.get(&format!("{theirs}?namespace=default")).await.json(404);
    admin.delete(&format!("{theirs}?namespace=default")).await.json(404);
    admin.delete(&theirs).await.json(204);
    other.get(&theirs).await.json(404);

    eventually("the result expires", || async {
        let reply = http.get(&expiring).await;
        if reply.status == 404 { Ok(()) } else { Err(reply.text) }
    })
    .await;
    assert_eq!(http.get(&path).await.json(200), first);
    wait_counts(&http, [2, 0, 0, 2]).await;
    assert_eq!(cluster.client().list(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes, []);
    assert_eq!(std::fs::read_dir(cluster.agents[0].data_dir.join("sandboxes")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_limits_cases_and_programs_name_their_field() {
    let (gateways, _cluster) = start(1, 0, 1, 1).await;
    let program = |field: &str, value: Value| json!({ "command": "true", field: value });
    let bodies = [
        ("cpu_time_limit", json!({ "cpu_time_limit": 0 })),
        ("cpu_time_limit", json!({ "cpu_time_limit": "2h" })),
        ("stack_limit", json!({ "stack_limit": "8m" })),
        ("process_limit", json!({ "process_limit": 0 })),
        ("file_size_limit", json!({ "file_size_limit": 0 })),
        ("max_output", json!({ "max_output": "2GiB" })),
        ("output_limit", json!({ "output_limit": "4GiB" })),
        ("pin_cpu", json!({ "pin_cpu": 1 })),
        ("collect", json!({ "collect": vec!["a"; 65] })),
        ("tag", json!({ "tag": "x".repeat(64) })),
        ("stdin", json!({ "stdin": "beside cases" })),
        ("stdin.blob", json!({ "stdin": { "blob": "sha256:0" } })),
        ("compile.command", json!({ "compile": { "command": "" } })),
        ("compile.time_limit", json!({ "compile": program("time_limit", json!("2h")) })),
        ("compile.memory_limit", json!({ "compile": program("memory_limit", json!(512)) })),
        ("cases", json!({ "cases": [] })),
        ("cases", json!({ "cases": vec![json!({}); 1_001] })),
        ("body", json!({ "cases": vec![json!({}); 40_000] })),
        ("cases[1].input", json!({ "cases": [{}, { "input": "" }] })),
        ("cases[0].stdin", json!({ "cases": [{ "stdin": { "text": "", "base64": "" } }] })),
        ("cases[0].stdin", json!({ "cases": [{ "stdin": { "text": "", "executable": true } }] })),
        ("cases[0].expected_output.base64", json!({ "cases": [{ "expected_output": { "base64": "?" } }] })),
        ("comparison", json!({ "comparison": "words" })),
        ("tolerance", json!({ "tolerance": -1 })),
        ("checker.command", json!({ "checker": { "command": "" } })),
        ("checker.files.a", json!({ "checker": program("files", json!({ "a": {} })) })),
        ("interactor.compile.command", json!({ "interactor": program("compile", json!({ "command": [] })) })),
    ];
    let valid = json!({ "command": "true", "image": "localhost:1/none", "cases": [{}] });
    for (field, body) in bodies {
        assert_invalid(&gateways.http(0), &valid, field, body).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_are_listed_and_small_ones_need_no_volume_store() {
    let (gateways, cluster) = start(1, 1, 2, 1).await;
    let http = gateways.http(0);
    let sized = |bytes: usize| json!({ "command": ["wc"], "stdin": "x".repeat(bytes - "wc".len()) });
    let refused = http.post("/sandbox/reserve", &sized(512 * 1024 + 1)).await;
    assert_eq!(refused.json(409)["reason"], "NO_VOLUME_STORE");
    assert!(refused.text.contains("at most 524288; start the control nodes with --volume-store"));
    assert_has(&run(&http, &sized(512 * 1024)).await, json!({ "exit_code": 0 }));
    run(&http, &json!({ "command": "echo hidden", "tag": "a" })).await;
    submit(&http, &json!({ "command": "sleep 600", "time_limit": 600, "tag": "b" })).await;

    for (query, total, tags) in [
        ("", 3, &["b", "a", ""][..]),
        ("offset=1&limit=1", 3, &["a"]),
        ("tag=a", 1, &["a"]),
        ("unfinished=true&namespace=*", 1, &["b"]),
        ("unfinished=true&tag=a", 0, &[]),
        ("unfinished=true&tag=b", 1, &["b"]),
    ] {
        let list = http.get(&format!("/sandbox/jobs?{query}")).await.json(200);
        let jobs = list["jobs"].as_array().unwrap();
        assert_eq!(jobs.iter().map(|job| job["tag"].as_str().unwrap()).collect::<Vec<_>>(), tags);
        assert!(list["total"] == total && jobs.iter().all(|job| job["stdout"] == ""), "{list}");
    }
    assert_eq!(http.get("/sandbox/jobs?limit=501").await.json(400)["field"], "limit");
    let other = http.with_token(&cluster.create_token("other", v1::Role::User, "other").await);
    assert_eq!(other.get("/sandbox/jobs?namespace=*").await.json(200), json!({ "jobs": [], "total": 0 }));
    other.get("/sandbox/jobs?namespace=default").await.json(403);
}
