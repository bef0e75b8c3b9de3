//! The defaults of the gateway, its clients and MCP fit a quota's maximums.

use serde_json::json;

use super::harness::{Containers, IMAGE, Scripts};
use crate::mcp::session::Session;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun, bash-static, and Python with the pinned packages"]
async fn default_clients_work_under_low_ceilings() {
    let containers = Containers::start().await;
    let Containers { cluster, gateways, .. } = &containers;
    cluster.cli(&format!("template create judge --image {IMAGE} -- exec sleep 600")).await;
    cluster.cli("quota set -n default --max-ttl 200s --max-memory 100MiB --max-cpu 1 --max-disk 64MiB").await;
    Scripts::new(cluster, gateways).pytest(&["test_teams.py", "-k", "ceilings"]).await;

    let http = gateways.http(0);
    let job = json!({"template": "base", "command": "echo hi"});
    assert_eq!(http.post("/sandbox/reserve?wait=true", &job).await.json(200)["stdout"], "hi\n");

    let mut model = Session::start(cluster, &gateways.token, "mcp --allow-host --template base").await;
    let created = model.call("create_sandbox", json!({"name": "work"})).await;
    assert!(created["expires_in_seconds"].as_i64().unwrap() <= 200, "{created}");
    assert_eq!(
        model.call("run_command", json!({"sandbox": "work", "command": "true"})).await["exit_code"],
        0
    );

    let submission = json!({"language_id": 46, "source_code": "echo hi"});
    assert_eq!(http.post("/judge0/submissions?wait=true", &submission).await.json(201)["stdout"], "hi\n");
    let submission = json!({"language_id": 46, "source_code": "echo hi", "memory_limit": 102_401});
    let refused = http.post("/judge0/submissions", &submission).await.json(422);
    assert_eq!(refused, json!({"memory_limit": ["must be less than or equal to 102400"]}));
    assert_eq!(http.get("/judge0/config_info").await.json(200)["max_memory_limit"], 102_400);
    let job = json!({"template": "base", "command": "cat", "cases": [{"stdin": "a"}]});
    assert_eq!(http.post("/sandbox/reserve?wait=true", &job).await.json(200)["cases"][0]["stdout"], "a");
}
