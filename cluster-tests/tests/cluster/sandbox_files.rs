//! `create --batch` and `--stream` with files as other programs write them, and with Sandkeeper's own output.

use cluster_tests::{Cluster, ClusterOptions, run_to_end};
use serde_json::{Value, json};

async fn simulated() -> Cluster {
    let agent_flags = vec!["--runtime".into(), "simulated".into()];
    Cluster::start_with(ClusterOptions { agents: 1, slots: 8, agent_flags, ..ClusterOptions::default() })
        .await
}

/// Runs a command that must succeed, and returns its output.
async fn run(cluster: &Cluster, line: &str) -> String {
    let ended = run_to_end(["--servers", &cluster.nodes[0].api].into_iter().chain(line.split(' '))).await;
    assert_eq!(ended.code, Some(0), "{ended:#?}");
    ended.stdout
}

async fn create(cluster: &Cluster, flag: &str, content: &[u8]) {
    let path = cluster.folder().join("sandboxes");
    std::fs::write(&path, content).unwrap();
    run(cluster, &format!("create {flag} {}", path.display())).await;
}

async fn get(cluster: &Cluster, arguments: &str) -> Value {
    let output = run(cluster, &format!("get {arguments} -o json")).await;
    serde_json::from_str::<Value>(&output).unwrap()["sandbox"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn utf16_json_with_escaped_emoji_is_read() {
    let cluster = simulated().await;
    for (flag, name, before, after) in [("--batch", "a", "[", "]"), ("--stream", "b", "", "")] {
        let sandbox = format!(r#"{{"name": "{name}", "command": ["echo", "\ud83d\ude00", 1.10]}}"#);
        let text = format!("\u{feff}{before}{sandbox}{after}\r\n");
        create(&cluster, flag, &text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).await;
        assert_eq!(get(&cluster, name).await["command"], json!(["echo", "\u{1f600}", "1.10"]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_sandboxes_are_created_again_in_their_namespace() {
    let cluster = simulated().await;
    let flags = "--mode strong -e A=no -e B=12:30 -l v=1.10 --cpu 1m --port 8080 --ttl 1h --grace 0s";
    run(&cluster, &format!("create web -n other {flags} -- sleep 600")).await;
    let original = get(&cluster, "web -n other").await;
    for command in ["get web -o yaml", "get web -o json", "list -o yaml", "list -o json"] {
        let printed = run(&cluster, &format!("{command} -n other")).await;
        run(&cluster, "terminate web -n other --wait").await;
        create(&cluster, "--batch", printed.as_bytes()).await;
        let copy = get(&cluster, "web -n other").await;
        assert_ne!(copy["sandbox_id"], original["sandbox_id"]);
        for field in
            ["command", "envs", "labels", "resources", "exposed_ports", "expire_time", "termination_grace"]
        {
            assert_eq!(copy[field], original[field], "{command}: {field}");
        }
    }
}
