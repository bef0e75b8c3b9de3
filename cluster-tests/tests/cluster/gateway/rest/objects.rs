//! Sandboxes, volumes and templates, through two gateways.

use cluster_tests::{Cluster, eventually};
use sandkeeper_client::v1::Role;
use serde_json::{Value, json};

use super::super::harness::{Gateways, Http, Reply};
use super::{column, create, simulated, wait_phase, with_key};

const SANDBOXES: &str = "/v1/sandboxes";

#[tokio::test(flavor = "multi_thread")]
async fn sandboxes_volumes_and_templates_are_managed() {
    let cluster = simulated(1, 32).await;
    let gateways = Gateways::start(&cluster, 2).await;
    let (one, other) = (gateways.http(0), gateways.http(1));
    pages(&one, &other).await;
    life_cycle(&one).await;
    idempotency(&one, &other).await;
    volumes(&one).await;
    templates(&one).await;
    confinement(&cluster, &one).await;
    bad_input(&one).await;
    every_operation_requires_a_token(&one).await;
}

async fn patch(http: &Http, path: &str, body: &Value) -> Reply {
    Reply::to(http.json_request("PATCH", path, body)).await
}

async fn pages(one: &Http, other: &Http) {
    for (name, team) in [("p1", "a"), ("p2", "a"), ("p3", "a"), ("p4", "b")] {
        let spec = json!({"name": name, "command": ["true"], "labels": {"team": team}, "mode": "strong"});
        one.post(SANDBOXES, &spec).await.json(201);
    }
    let path = "/v1/sandboxes?selector=team%3Da&phase=running,stopped&page_size=2";
    let first = one.get(path).await.json(200);
    let token = first["next_page_token"].as_str().unwrap();
    let second = other.get(&format!("{path}&page_token={token}")).await.json(200);
    let mut names = [column(&first["sandboxes"], "name"), column(&second["sandboxes"], "name")].concat();
    names.sort_unstable();
    assert_eq!(names, ["p1", "p2", "p3"]);
    assert_eq!((&second["next_page_token"], &second["revision"]), (&json!(""), &first["revision"]));
    assert_eq!(one.get("/v1/sandboxes?phase=stopped").await.json(200)["sandboxes"], json!([]));
}

async fn life_cycle(http: &Http) {
    let id = create(http, "web").await["id"].as_str().unwrap().to_owned();
    let by_id = format!("/v1/sandboxes/{id}");
    let changes = json!({"labels": {"k": "<b>"}, "expire_time": "2100-01-02T04:04:05+01:00"});
    let updated = patch(http, &by_id, &changes).await.json(200);
    assert_eq!(
        (&updated["labels"], &updated["expire_time"]),
        (&changes["labels"], &json!("2100-01-02T03:04:05Z"))
    );
    assert!(patch(http, &by_id, &json!({"expire_time": null})).await.json(200)["expire_time"].is_null());
    assert!(patch(http, &by_id, &json!({"ttl": "1h"})).await.json(200)["expire_time"].is_string());
    assert_eq!(http.get("/v1/sandboxes/web/logs").await.json(409)["reason"], "LOGS_FAILED");
    let stale = json!({"expected_revision": updated["revision"]});
    assert_eq!(http.post("/v1/sandboxes/web/stop", &stale).await.json(409)["reason"], "REVISION_MOVED");

    for (action, phase) in
        [("suspend", "suspended"), ("resume", "running"), ("stop", "stopped"), ("start", "running")]
    {
        Reply::to(http.request("POST", &format!("/v1/sandboxes/web/{action}"))).await.json(200);
        assert_eq!(wait_phase(http, "web", phase).await["id"], id);
    }
    assert_eq!(http.delete("/v1/sandboxes/web?termination_grace=0").await.json(200)["phase"], "terminating");
    assert_eq!(http.get("/v1/sandboxes/web").await.json(404)["reason"], "SANDBOX_NOT_FOUND");
    let history = http.get(&format!("{by_id}/history")).await.json(200);
    let types = column(&history["events"], "type");
    assert!(types[0] == "sandbox_created" && types.contains(&"sandbox_suspended"), "{types:?}");
    assert_eq!(http.get("/v1/sandboxes/web/history?limit=1").await.json(200)["truncated"], true);

    // A strong create that outlasts its timeout is not a failure.
    let mut large =
        json!({"name": "large", "command": ["true"], "resources": {"cpu_millis": 900_000}, "mode": "strong"});
    assert_eq!(http.post(SANDBOXES, &large).await.json(429)["reason"], "NO_CAPACITY");
    large["wait_for_capacity"] = json!(true);
    let accepted = eventually("the create is accepted", || async {
        let reply = with_key(http, "large", "POST", "/v1/sandboxes?timeout=1", &large).await;
        // On a busy machine, the create may not even be committed in time.
        if reply.status == 504 { Err(reply.text) } else { Ok(reply.json(202)) }
    })
    .await;
    assert_eq!(accepted["phase"], "pending");
    let explained = http.get("/v1/sandboxes/large/explain").await.json(200);
    assert!(explained["summary"].as_str().unwrap().contains("capacity"), "{explained}");
}

async fn idempotency(one: &Http, other: &Http) {
    let spec = json!({"command": ["true"], "ttl": 600});
    let post = |http, key| with_key(http, key, "POST", SANDBOXES, &spec);
    let (first, second) = tokio::join!(post(one, "k1"), post(other, "k1"));
    let (first, second) = (first.json(201), second.json(201));
    assert_eq!((&first["id"], &first["name"]), (&second["id"], &second["name"]));
    assert_ne!(post(one, "k2").await.json(201)["id"], first["id"]);
    let (a, b) = tokio::join!(one.post(SANDBOXES, &spec), other.post(SANDBOXES, &spec));
    assert_ne!(a.json(201)["id"], b.json(201)["id"], "equal requests without a key are distinct");
    let reused = with_key(other, "k1", "POST", SANDBOXES, &json!({"command": ["false"]})).await;
    assert_eq!(reused.json(409)["reason"], "REQUEST_ID_REUSED");

    // A late retry does not hit the next holder of the name.
    let old = create(one, "reused").await;
    with_key(one, "k3", "DELETE", "/v1/sandboxes/reused", &json!({})).await.json(200);
    create(one, "reused").await;
    assert_eq!(
        with_key(other, "k3", "DELETE", "/v1/sandboxes/reused", &json!({})).await.json(200)["id"],
        old["id"]
    );
    assert_eq!(one.get("/v1/sandboxes/reused").await.json(200)["phase"], "running");

    let changes = [
        ("PATCH", "/v1/sandboxes/reused", json!({"labels": {"a": "b"}}), 200),
        ("POST", "/v1/sandboxes/reused/suspend", json!({}), 200),
        ("POST", "/v1/sandboxes/reused/resume", json!({}), 200),
        ("POST", "/v1/sandboxes/reused/stop", json!({}), 200),
        ("POST", "/v1/sandboxes/reused/start", json!({}), 200),
        ("POST", "/v1/volumes", json!({"name": "once", "size_bytes": 16 << 20}), 201),
        ("PATCH", "/v1/volumes/once", json!({"size_bytes": 32 << 20}), 200),
        ("DELETE", "/v1/volumes/once", json!({}), 204),
        ("POST", "/v1/templates", json!({"name": "once", "spec": {"command": ["true"]}}), 201),
        ("PATCH", "/v1/templates/once", json!({"warm_max": 1}), 200),
        ("DELETE", "/v1/templates/once", json!({}), 204),
    ];
    for (index, (method, path, body, status)) in changes.iter().enumerate() {
        let key = format!("change-{index}");
        for http in [one, other] {
            with_key(http, &key, method, path, body).await.json(*status);
        }
        assert_eq!(post(one, "k1").await.json(201)["id"], first["id"]);
        let reused = with_key(one, &key, "POST", SANDBOXES, &spec).await;
        assert_eq!(reused.json(409)["reason"], "REQUEST_ID_REUSED", "{method} {path}");
    }
    let exec = with_key(one, "k4", "POST", "/v1/sandboxes/p1/exec", &json!({"command": ["true"]})).await;
    assert_eq!(exec.json(400)["field"], "Idempotency-Key");
    let set_ttl =
        async || with_key(one, "k5", "PATCH", "/v1/sandboxes/p1", &json!({"ttl": 600})).await.json(200);
    assert_eq!(set_ttl().await["expire_time"], set_ttl().await["expire_time"], "a retry moves nothing");
}

async fn volumes(http: &Http) {
    let created = http.post("/v1/volumes", &json!({"name": "data", "size_bytes": 16 << 20})).await.json(201);
    assert_eq!(created["kind"], "named");
    patch(http, "/v1/volumes/data", &json!({"size_bytes": 32 << 20})).await.json(200);
    for status in [201, 200] {
        http.post("/v1/snapshots", &json!({"name": "golden", "volume": "data"})).await.json(status);
    }
    assert_eq!(http.get("/v1/snapshots/golden").await.json(200)["volume"], "data");
    assert_eq!(column(&http.get("/v1/snapshots").await.json(200)["snapshots"], "name"), ["golden"]);
    let copy = http.post("/v1/volumes", &json!({"name": "copy", "from_snapshot": "golden"})).await.json(201);
    assert_eq!(copy["size_bytes"], 32 << 20);
    assert_eq!(column(&http.get("/v1/volumes").await.json(200)["volumes"], "name"), ["copy", "data"]);
    assert_eq!(http.delete("/v1/snapshots/golden").await.json(409)["reason"], "SNAPSHOT_IN_USE");
    for path in ["/v1/volumes/copy", "/v1/snapshots/golden"] {
        http.delete(path).await.json(204);
        http.get(path).await.json(404);
    }
    let spec = json!({"name": "db", "command": ["true"], "volumes": [{"volume": "data", "path": "/data"}]});
    assert_eq!(http.post(SANDBOXES, &spec).await.json(201)["volumes"][0]["path"], "/data");
    assert_eq!(http.get("/v1/volumes/data").await.json(200)["holder"], "db");
}

async fn templates(http: &Http) {
    let spec = json!({
        "image": "sandkeeper.test/none", "command": ["sleep", "600"], "envs": {"A": "b"}, "ttl": 90.5,
        "resources": {"cpu_millis": 100, "memory_bytes": null}, "idle": {"timeout": 600, "action": "stop"},
    });
    let created = http.post("/v1/templates", &json!({"name": "base", "spec": spec})).await.json(201);
    for (field, value) in spec.as_object().unwrap() {
        assert_eq!(&created["spec"][field], value, "{field}");
    }
    // What was read can be written back.
    let updated =
        patch(http, "/v1/templates/base", &json!({"spec": created["spec"], "warm_min": 1})).await.json(200);
    assert_eq!((&updated["spec"], &updated["warm_min"]), (&created["spec"], &json!(1)));
    let sandbox = http.post(SANDBOXES, &json!({"template": "base"})).await.json(201);
    assert_eq!((&sandbox["phase"], &sandbox["image"]), (&json!("running"), &spec["image"]));
    assert_eq!(column(&http.get("/v1/templates").await.json(200)["templates"], "name"), ["base"]);
    http.delete("/v1/templates/base").await.json(204);
    assert_eq!(http.get("/v1/templates/base").await.json(404)["reason"], "TEMPLATE_NOT_FOUND");
}

async fn confinement(cluster: &Cluster, http: &Http) {
    let spec = json!({"name": "own", "command": ["true"], "envs": {"KEY": "value"}, "mode": "strong"});
    let own =
        format!("/v1/sandboxes/{}", http.post(SANDBOXES, &spec).await.json(201)["id"].as_str().unwrap());
    let neighbour = http.with_token(&cluster.create_token("neighbour", Role::User, "team-b").await);
    let identity = neighbour.get("/v1/whoami").await.json(200);
    assert_eq!((&identity["role"], &identity["namespace"]), (&json!("user"), &json!("team-b")));
    assert_eq!(create(&neighbour, "own").await["namespace"], "team-b");
    assert_eq!(
        column(&neighbour.get("/v1/sandboxes?namespace=*").await.json(200)["sandboxes"], "namespace"),
        ["team-b"]
    );
    assert_eq!(neighbour.get("/v1/volumes?namespace=*").await.json(200)["volumes"], json!([]));
    assert_eq!(neighbour.get(&format!("{own}/history")).await.json(200)["events"], json!([]));
    assert_eq!(neighbour.get("/v1/cluster").await.json(200)["members"], json!([]));
    for path in ["sandboxes", "sandboxes/own", "volumes", "snapshots", "templates", "events"] {
        neighbour.get(&format!("/v1/{path}?namespace=default")).await.json(403);
    }
    for path in ["agents", "agents/a0", "capacity", "cluster/verify"] {
        neighbour.get(&format!("/v1/{path}")).await.json(403);
    }

    let viewer = http.with_token(&cluster.create_token("viewer", Role::Viewer, "").await);
    let seen = viewer.get(&own).await.json(200);
    assert_eq!((&seen["envs"], &seen["envs_redacted"]), (&json!({"KEY": ""}), &json!(true)));
    let all = viewer.get("/v1/sandboxes?namespace=*").await.json(200);
    assert!(column(&all["sandboxes"], "namespace").contains(&"team-b"));
    for (method, route, body) in [
        ("DELETE", "", json!({})),
        ("POST", "/stop", json!({})),
        ("GET", "/logs", json!({})),
        ("GET", "/files?path=a", json!({})),
        ("POST", "/exec", json!({"command": ["true"]})),
        ("POST", "/preview", json!({"port": 80})),
    ] {
        for (http, status) in [(&neighbour, 404), (&viewer, 403), (&http.without_token(), 401)] {
            let reply = Reply::to(http.json_request(method, &format!("{own}{route}"), &body)).await;
            assert_eq!(reply.status, status, "{method} {route}: {}", reply.text);
        }
    }
}

async fn every_operation_requires_a_token(http: &Http) {
    let anonymous = http.without_token();
    let document = anonymous.get("/openapi.json").await.json(200);
    let paths = document["paths"].as_object().unwrap();
    assert!(paths.contains_key(SANDBOXES));
    // A sign-in is how a caller gets its token.
    for (path, operations) in paths.iter().filter(|(path, _)| !path.starts_with("/v1/login")) {
        // Each parameter's name is also a valid value.
        let path = path.replace(['{', '}'], "");
        for method in operations.as_object().unwrap().keys() {
            let reply = Reply::to(anonymous.request(&method.to_uppercase(), &path)).await;
            assert_eq!(reply.status, 401, "{method} {path}: {}", reply.text);
        }
    }
}

async fn bad_input(http: &Http) {
    let spec = |field: &str, value: Value| json!({"command": ["true"], field: value});
    for (body, field) in [
        (spec("imgae", json!("x")), "imgae"),
        (spec("name", json!("No")), "name"),
        (spec("name", json!("0".repeat(32))), "name"),
        (spec("pool", json!("No")), "pool"),
        (spec("ttl", json!(0)), "ttl"),
        (spec("resources", json!({"cpu_millis": "1"})), "resources.cpu_millis"),
        (spec("readiness", json!({})), "readiness"),
        (spec("expire_time", json!("9999-01-01T00:00:00Z")), "expire_time"),
        (json!([]), "body"),
    ] {
        assert_eq!(http.post(SANDBOXES, &body).await.json(400)["field"], field, "{body}");
    }
    for (query, field) in [("phase=asleep", "phase"), ("page_size=9999", "page_size"), ("limit=1", "limit")] {
        assert_eq!(http.get(&format!("{SANDBOXES}?{query}")).await.json(400)["field"], field);
    }
    // The first exceeds the cluster's limit, and the second the gateway's.
    for (bytes, limit) in [(3 << 19, "1114112 bytes"), (2 << 20, "2097152 bytes")] {
        let error = http.post(SANDBOXES, &spec("image", json!("x".repeat(bytes)))).await.json(413);
        assert!(error["message"].as_str().unwrap().contains(limit), "{error}");
    }
    // A client must not reuse a connection on which its body is still unread.
    for (query, connection) in [("?unknown=1", "close"), ("", "")] {
        let reply = http.post(&format!("{SANDBOXES}{query}"), &spec("name", json!("No"))).await;
        assert_eq!((reply.status, reply.header("connection")), (400, connection));
    }
    for token in ["unknown", &"x".repeat(20_000)] {
        for path in [SANDBOXES, "/v1/cluster"] {
            http.with_token(token).get(path).await.json(401);
        }
    }
}
