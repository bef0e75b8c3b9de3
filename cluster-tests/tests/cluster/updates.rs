//! A change takes effect, or its caller gets a warning.

use cluster_tests::{Cluster, ClusterOptions, Cut, eventually};

const UNCONFIRMED: &str = "warning: the change is recorded, but agent a0 has not confirmed it";

async fn warning_of(cluster: &Cluster, line: &str) -> String {
    let ended = cluster.try_cli(line).await;
    assert_eq!(ended.code, Some(0), "{ended:#?}");
    ended.stderr
}

/// A node that has just lost or opened its session with the agent may still warn.
async fn wait_confirmed(cluster: &Cluster, line: &str) {
    eventually("the agent confirms the change", || async {
        let warning = warning_of(cluster, line).await;
        if warning.is_empty() { Ok(()) } else { Err(warning) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_warns_unless_the_agent_confirms_the_new_expiry_or_lease() {
    let options = ClusterOptions { agents: 1, proxies: true, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    cluster.cli("create web --mode strong --ttl 10m --failure-policy auto-recreate -- sleep 600").await;
    for change in ["--ttl 1h", "--no-expiry", "--recovery-timeout 5m", "--ttl 20m"] {
        wait_confirmed(&cluster, &format!("update web {change}")).await;
    }
    // The agent has the change, but cannot pass it to the shim, which enforces it if the agent dies.
    let sandbox = cluster.agents[0].data_dir.join("sandboxes").read_dir().unwrap().next().unwrap().unwrap();
    let instructions = sandbox.path().join("instructions.json");
    std::fs::remove_file(&instructions).unwrap();
    std::fs::create_dir(&instructions).unwrap();
    assert!(warning_of(&cluster, "update web --ttl 30m").await.starts_with(UNCONFIRMED));
    std::fs::remove_dir(&instructions).unwrap();
    wait_confirmed(&cluster, "update web --ttl 40m").await;
    assert!(instructions.is_file());
    // The sessions are still open, but nothing arrives.
    cluster.cut(0, Cut::Both);
    assert!(warning_of(&cluster, "update web --ttl 2h").await.starts_with(UNCONFIRMED));
    cluster.kill_agent(0);
    assert!(warning_of(&cluster, "update web --failure-policy manual").await.starts_with(UNCONFIRMED));
    assert_eq!(warning_of(&cluster, "update web --label a=b").await, "", "agents do not enforce labels");
    cluster.cut(0, Cut::Nothing);
    cluster.start_agent(0);
    wait_confirmed(&cluster, "update web --failure-policy manual").await;
    cluster.kill_agent(0);
    let ended = cluster.try_cli("suspend web --strict").await;
    assert!(ended.code == Some(1) && ended.stderr.contains("has not confirmed"), "{ended:#?}");
    cluster.start_agent(0);
    cluster.terminate_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_drain_keeps_the_deadline_of_the_drain_in_progress() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    cluster.cli("create web --mode strong -- sleep 600").await;
    cluster.cli("agents drain a0 --deadline 1h --terminate --no-wait --reason disk").await;
    assert!(
        warning_of(&cluster, "agents drain a0 --no-wait").await.starts_with("Joining the drain in progress")
    );
    let agent = cluster.cli("agents get a0").await;
    assert!(agent.contains("remaining sandboxes are stopped at") && agent.contains("disk"), "{agent}");
    let replaced = warning_of(&cluster, "agents drain a0 --deadline 1s --terminate --no-wait").await;
    assert!(replaced.starts_with("warning: this replaces the deadline"), "{replaced}");
    assert!(cluster.cli("agents drain a0").await.contains("DRAINED"));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_label_changes_while_the_others_and_the_public_ports_stay() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    cluster.cli("create web -l a=1 -l b=1 --public-port 80 --mode strong -- sleep 600").await;
    let printed = cluster.cli("update web -l a=2 --keep-labels -o json").await;
    let labels = serde_json::json!({"a": "2", "b": "1", "sandkeeper/public-ports": "80"});
    assert_eq!(serde_json::from_str::<serde_json::Value>(&printed).unwrap()["sandbox"]["labels"], labels);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_labels_warn_if_they_close_public_ports_unasked() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    cluster.cli("create web --public-port 80 --mode strong -- sleep 600").await;
    let warning = warning_of(&cluster, "update web -l a=1").await;
    assert!(warning.contains("sandkeeper/public-ports=80") && warning.contains("--keep-labels"), "{warning}");
    for flags in ["-l a=2", "-l a=3 --public-port 80", "-l a=4 --keep-labels", "-l a=5 --no-public-ports"] {
        assert_eq!(warning_of(&cluster, &format!("update web {flags}")).await, "", "{flags}");
    }
}
