//! Bad input, retries, namespaces and retention.

use cluster_tests::eventually;
use sandkeeper_client::v1;
use serde_json::json;

use super::super::harness::Reply;
use super::{assert_has, run, start, submit, wait_counts};

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_checked_and_jobs_clean_themselves_up() {
    let (gateways, cluster) = start(1, 1, 2, 1).await;
    let http = gateways.http(0);
    let expiring = submit(&http, &json!({ "command": "true", "retention": 1 })).await;

    for (field, mut body) in [
        ("command", json!({ "command": 1 })),
        ("command", json!({ "command": " " })),
        ("timelimit", json!({ "timelimit": 1 })),
        ("time_limit", json!({ "time_limit": 0 })),
        ("time_limit", json!({ "time_limit": "2h" })),
        ("memory_limit", json!({ "memory_limit": 256 })),
        ("memory_limit", json!({ "memory_limit": "256m" })),
        ("output_limit", json!({ "output_limit": 262_145 })),
        ("retention", json!({ "retention": "25h" })),
        ("queue_timeout", json!({ "queue_timeout": "99y" })),
        ("pool", json!({ "pool": "A B" })),
        ("image", json!({ "image": "a", "template": "b" })),
        ("stdin.base64", json!({ "stdin": { "base64": "?" } })),
        ("files.a", json!({ "files": { "a": { "executable": true } } })),
        ("files.a", json!({ "files": { "a": 1 } })),
        ("body", json!({ "stdin": "x".repeat(512 * 1024) })),
    ] {
        body.as_object_mut().unwrap().entry("command").or_insert(json!("true"));
        let error = http.post("/sandbox/reserve", &body).await.json(400);
        assert!(
            error["field"] == field && error["message"].as_str().unwrap().contains(field),
            "{field}: {error}"
        );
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
