//! Routes and validation. The cluster has no agents, so submissions stay in the queue.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cluster_tests::{Cluster, ClusterOptions};
use sandkeeper_client::v1;
use serde_json::{Value, json};

use super::{BATCH, SUBMISSIONS, bash, submit, zip};
use crate::gateway::harness::{Gateways, IMAGE, Reply};

pub(super) async fn start(nodes: usize) -> (Gateways, Cluster) {
    let cluster = Cluster::start_with(ClusterOptions { nodes, agents: 0, ..ClusterOptions::default() }).await;
    cluster.cli(&format!("template create judge --image {IMAGE} -- :pause")).await;
    (Gateways::start(&cluster, 2).await, cluster)
}

#[track_caller]
fn assert_error(reply: &Reply, status: u16, part: &str) {
    assert!(reply.json(status)["error"].as_str().unwrap().contains(part), "{}", reply.text);
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_need_a_token_and_keep_namespaces_apart() {
    let (gateways, cluster) = start(1).await;
    let (http, anonymous) = (gateways.http(0), gateways.http(0).without_token());
    for route in
        "about version languages languages/all languages/89 statuses config_info workers submissions/"
            .split(' ')
    {
        let path = format!("/judge0/{route}");
        let refused = anonymous.get(&path).await;
        assert_error(&refused, 401, "X-Auth-Token");
        assert_eq!(refused.header("access-control-allow-origin"), "*");
        assert_eq!(
            Reply::to(anonymous.request("GET", &path).header("X-Auth-Token", &gateways.token)).await.status,
            200
        );
    }
    for (token, status) in [(gateways.token.as_str(), 200), ("wrong", 401)] {
        let path = format!("/judge0/authenticate?X-Auth-Token={token}");
        assert_eq!(anonymous.post(&path, &json!({})).await.status, status);
    }
    let preflight = Reply::to(anonymous.request("OPTIONS", SUBMISSIONS)).await;
    assert_eq!((preflight.status, preflight.header("access-control-allow-origin")), (200, "*"));
    assert!(!preflight.headers.contains_key("access-control-allow-credentials"));
    for path in ["/sandbox/status", "/missing"] {
        assert!(!http.get(path).await.headers.contains_key("access-control-allow-origin"));
    }

    let path = format!("{SUBMISSIONS}/{}", submit(&http, &bash("true", json!({}))).await);
    assert_error(&http.delete(&path).await, 400, "1 (In Queue)");
    let other = http.with_token(&cluster.create_token("other", v1::Role::User, "other").await);
    assert_error(&other.get(&path).await, 404, "no such submission");
    assert_eq!(other.delete(&path).await.status, 404);
    assert_eq!(other.get(SUBMISSIONS).await.json(200)["submissions"], json!([]));
    assert_error(
        &other.post(SUBMISSIONS, &bash("true", json!({}))).await,
        503,
        "sandkeeper template install judge",
    );
    let viewer = http.with_token(&cluster.create_token("viewer", v1::Role::Viewer, "default").await);
    assert_eq!(viewer.post("/judge0/authorize", &json!({})).await.status, 403);
    assert_eq!(viewer.get(&path).await.status, 403);
    let job = http.post("/sandbox/reserve", &json!({ "command": "true" })).await.json(200);
    assert_eq!(http.get(&format!("{SUBMISSIONS}/{}", job["id"].as_str().unwrap())).await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_submissions_name_their_attribute() {
    let (gateways, _cluster) = start(1).await;
    let http = gateways.http(0);
    let names: Vec<_> = (0..1001).map(|index| index.to_string()).collect();
    let many: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();
    let bomb = zip(&[("big", &"0".repeat((10 << 20) + 1))]);
    // The same archive, whose index declares a size of 1 byte.
    let mut liar = STANDARD.decode(&bomb).unwrap();
    let index = liar.windows(4).rposition(|bytes| bytes == b"PK\x01\x02").unwrap();
    liar[index + 24..index + 28].copy_from_slice(&1_u32.to_le_bytes());
    for (name, value, problem) in [
        ("language_id", Value::Null, "can't be blank"),
        ("language_id", json!(999), "language with id 999 doesn't exist"),
        ("source_code", json!(" "), "can't be blank"),
        ("stdin", json!([]), "array"),
        ("wall_time_limit", json!(150.1), "less than or equal to 150"),
        ("cpu_time_limit", json!("NaN"), "not a number"),
        ("number_of_runs", json!(0), "greater than or equal to 1"),
        ("compiler_options", json!("-O2"), "without a compiler"),
        ("command_line_arguments", json!("'a"), "quote"),
        ("command_line_arguments", json!("a".repeat(513)), "512"),
        ("enable_network", json!(true), "judge0_allow_network"),
        ("callback_url", json!(gateways.url(1)), "judge0_callback_hosts"),
        ("callback_url", json!("done"), "HTTP"),
        ("additional_files", json!("?"), "base64"),
        ("additional_files", json!("AAAA"), "zip archive"),
        ("additional_files", json!(zip(&[("a/../../b", "")])), "`..`"),
        ("additional_files", json!(zip(&[("..\\b", "")])), "`..`"),
        ("additional_files", json!(zip(&[("/b", "")])), "relative"),
        ("additional_files", json!(zip(&[("a", "->b")])), "link"),
        ("additional_files", json!(zip(&[("script.sh/a", "")])), "both a file and a directory"),
        ("additional_files", json!(zip(&many)), "1000 entries"),
        ("additional_files", json!(bomb), "10240 KiB"),
        ("additional_files", json!(STANDARD.encode(liar)), "zip archive"),
    ] {
        let errors = http.post(SUBMISSIONS, &bash("true", json!({ name: value }))).await.json(422);
        assert!(errors[name][0].as_str().is_some_and(|text| text.contains(problem)), "{problem}: {errors}");
    }
    assert_error(&http.post(SUBMISSIONS, &json!({ "a": vec![0; 3000] })).await, 400, "2048 values");
    assert_error(&http.post(BATCH, &json!({ "submissions": vec![json!({}); 21] })).await, 400, "1 to 20");
    assert_eq!(http.post(BATCH, &json!({ "submissions": [1] })).await.status, 422);
    assert_error(&http.get(&format!("{SUBMISSIONS}?fields=token,colour")).await, 400, "[colour]");
    assert_error(&http.get(&format!("{SUBMISSIONS}?page=-4")).await, 400, "invalid page: -4");
    assert_error(&http.post(SUBMISSIONS, &bash(&"#".repeat(1 << 20), json!({}))).await, 409, "volume store");
    assert_eq!(http.get(SUBMISSIONS).await.json(200)["meta"]["total_count"], 0);

    let mut largest = bash("true", json!({ "additional_files": zip(&many[1..]) }));
    for (name, value) in http.get("/judge0/config_info").await.json(200).as_object().unwrap() {
        largest[name.strip_prefix("max_").unwrap_or("unknown")] = value.clone();
    }
    submit(&http, &largest).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_queued_once_across_a_leader_failure() {
    let (gateways, mut cluster) = start(3).await;
    let mut submissions: Vec<_> = (0..20).map(|index| bash("cat", json!({ "stdin": index }))).collect();
    submissions[1] = json!({ "language_id": 46 });
    let body = json!({ "submissions": submissions });
    let send = |index| {
        Reply::to(gateways.http(index).json_request("POST", BATCH, &body).header("Idempotency-Key", "k"))
    };
    let (leader, http) = (cluster.wait_leader().await, gateways.http(1));
    let first = tokio::spawn(send(0));
    while !first.is_finished() && http.get("/judge0/workers").await.json(200)[0]["size"] == 0 {}
    cluster.kill_node(leader);
    let entries = first.await.unwrap().json(201);
    assert_eq!(entries[1], json!({ "source_code": ["can't be blank"] }));
    assert_eq!(send(1).await.json(201), entries);

    let path =
        format!("{BATCH}?tokens=none,{}&fields=stdin,status_id,time", entries[2]["token"].as_str().unwrap());
    assert_eq!(
        http.get(&path).await.json(200)["submissions"],
        json!([null, { "stdin": "2", "status_id": 1, "time": null }])
    );
    let page = http.get(&format!("{SUBMISSIONS}?page=2&per_page=2&fields=stdin")).await.json(200);
    let meta =
        json!({ "current_page": 2, "next_page": 3, "prev_page": 1, "total_pages": 10, "total_count": 19 });
    assert_eq!(page, json!({ "submissions": [{ "stdin": "17" }, { "stdin": "16" }], "meta": meta }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_with_other_settings_echoes_the_request() {
    let (mut gateways, cluster) = start(1).await;
    let language = "[awk]\njudge0_ids = [900]\nsource_file = 'a'\nrun = ['awk', '-f', 'a']";
    std::fs::write(cluster.folder().join("languages.toml"), language).unwrap();
    let file = cluster.folder().join("gateway.toml");
    let settings = "judge0_template = 'own'\njudge0_languages_file = 'languages.toml'\njudge0_allow_network = true\n\
                    judge0_retention = '24h'\njudge0_callback_hosts = ['app.test']";
    std::fs::write(&file, settings).unwrap();
    gateways.flags[0].push(format!("--config={}", file.display()));
    gateways.restart(0).await;
    let http = gateways.http(0);
    assert_eq!(http.get("/judge0/languages/900").await.json(200)["run_cmd"], "awk -f a");
    assert_eq!(http.get("/judge0/config_info").await.json(200)["enable_callbacks"], true);

    let send = || {
        let request = http.request("POST", "/judge0/submissions/?base64_encoded=true");
        let form = "language_id=900&source_code=YW%0AI&enable_network=True&cpu_time_limit=2&memory_limit=";
        Reply::to(request.header("content-type", "application/x-www-form-urlencoded").body(form))
    };
    assert_error(&send().await, 503, "no template own");
    cluster.cli(&format!("template create own --image {IMAGE} -- :pause")).await;
    let token = send().await.json(201)["token"].take();
    let fields = "language,source_code,enable_network,cpu_time_limit,memory_limit,stdin";
    let echoed =
        gateways.http(1).get(&format!("{SUBMISSIONS}/{}?fields={fields}", token.as_str().unwrap())).await;
    let expected = json!({
        "language": { "id": 900, "name": "awk" }, "source_code": "ab", "enable_network": true,
        "cpu_time_limit": "2.0", "memory_limit": 128_000, "stdin": null,
    });
    assert_eq!(echoed.json(200), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_submission_waits_for_its_quota_unless_it_can_never_fit() {
    let (gateways, cluster) = start(1).await;
    let (http, small) = (gateways.http(0), bash("true", json!({})));
    for (rule, cause) in [
        ("--sandboxes 0", "quota for sandboxes"),
        ("--cpu 4", "needs a CPU limit"),
        ("--runtime-class runsc", "runsc"),
    ] {
        cluster.cli(&format!("quota set -n default {rule}")).await;
        let reply = http.post(SUBMISSIONS, &small).await;
        assert!([400, 422].contains(&reply.status) && reply.text.contains(cause), "{}", reply.text);
        cluster.cli("quota delete -n default").await;
    }
    cluster.cli("quota set -n default --memory 512MiB").await;
    let large = bash("true", json!({ "memory_limit": 1_000_000 }));
    let batch = http.post(BATCH, &json!({ "submissions": [large, small] })).await.json(201);
    assert!(batch[0]["error"].is_string() && batch[1]["token"].is_string(), "{batch}");
    assert_error(&http.post(SUBMISSIONS, &large).await, 422, "ask for less");
    let token = http.post(SUBMISSIONS, &small).await.json(201)["token"].take();
    let explained = cluster.cli(&format!("explain --id {}", token.as_str().unwrap())).await;
    assert!(explained.contains("is at its quota"), "{explained}");
}
