//! The ways in which applications for Judge0 send their requests.

use std::process::Command;

use cluster_tests::{Process, eventually};
use serde_json::json;
use test_ports::Ports;

use super::requests::start;
use super::{BATCH, SUBMISSIONS, bash};
use crate::gateway::harness::{Http, Reply};

const GUIDE: &str = include_str!("../../../../../docs/guides/judge0.md");
const FORM: &str = "application/x-www-form-urlencoded";

#[tokio::test(flavor = "multi_thread")]
async fn attributes_may_be_in_the_query_or_in_any_kind_of_body() {
    let (gateways, _cluster) = start(1).await;
    let http = gateways.http(0).without_token();
    let request = |method, path: &str| http.request(method, path).header("X-RapidAPI-Key", &gateways.token);
    let part =
        |name, value| format!("--x\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
    let multipart = part("language_id", "105") + &part("source_code", "code") + "--x--\r\n";
    let mut tokens = Vec::new();
    for (query, kind, body) in [
        ("language_id=105&source_code=code", "application/json", ""),
        (
            "language_id=105",
            "application/json",
            r#"{"language_id": 1, "source_code": "code", "base64_encoded": true}"#,
        ),
        ("", FORM, "language_id=105&source_code=Y29kZQ&base64_encoded=true&enable_network=off"),
        ("", "multipart/form-data; boundary=x", &multipart),
    ] {
        let post = request("POST", &format!("{SUBMISSIONS}?{query}")).header("Content-Type", kind);
        tokens.push(Reply::to(post.body(body.to_owned())).await.json(201));
    }
    let batch = "submissions[][language_id]=105&submissions[][source_code]=code&".repeat(2);
    let batch = Reply::to(request("POST", BATCH).header("Content-Type", FORM).body(batch)).await.json(201);
    let tokens: Vec<_> =
        tokens.iter().chain(batch.as_array().unwrap()).map(|it| it["token"].as_str().unwrap()).collect();
    let get =
        request("GET", &format!("{BATCH}?fields=language_id,source_code")).header("tokens", tokens.join(","));
    let expected = vec![json!({ "language_id": 105, "source_code": "code" }); 6];
    assert_eq!(Reply::to(get).await.json(200)["submissions"], json!(expected));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and nginx"]
async fn the_guides_proxy_adds_a_token_only_for_submitting_and_polling() {
    let ((gateways, cluster), ports) = (start(1).await, Ports::take(1));
    let server = GUIDE.split("```nginx\n").nth(1).unwrap().split("```").next().unwrap();
    let server = server.replace("127.0.0.1:2358", &ports.addresses()[0]).replace("GATEWAY", &gateways.url(0));
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path nginx;"))
        .concat();
    let main = "daemon off; master_process off; pid nginx.pid; events {}";
    let config =
        format!("{main} http {{ access_log off; {paths} {} }}", server.replace("TOKEN", &gateways.token));
    std::fs::write(cluster.folder().join("nginx.conf"), config).unwrap();
    let mut nginx = Command::new("nginx");
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(cluster.folder());
    let _nginx = Process::start(nginx, &cluster.folder().join("nginx.log"));
    let http = Http::new(&format!("http://{}", ports.socket(0)));
    eventually("nginx listens", || async {
        Reply::try_to(http.request("GET", "/about")).await.map_err(|error| error.to_string())
    })
    .await;

    let created =
        http.post("/submissions/?base64_encoded=true", &bash("dHJ1ZQ==", json!({}))).await.json(201);
    let path = format!("/submissions/{}", created["token"].as_str().unwrap());
    assert_eq!(
        http.get(&format!("{path}?fields=source_code")).await.json(200),
        json!({ "source_code": "true" })
    );
    http.get("/languages").await.json(200);
    assert_eq!(
        Reply::to(http.request("OPTIONS", "/submissions")).await.header("access-control-allow-origin"),
        "*"
    );
    assert_eq!(http.delete(&path).await.status, 403);
    for path in [
        "/submissions",
        "/submissions/",
        "/extra/submissions",
        "//%73ubmissions",
        "/v1/sandboxes",
        "/..%2fv1/sandboxes",
    ] {
        assert!((400..500).contains(&http.get(path).await.status), "{path}");
    }
}
