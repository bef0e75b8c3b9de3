//! The metrics and health checks of control nodes, agents and gateways.

mod prometheus;

use cluster_tests::{Cluster, ClusterOptions, Security, eventually, http_get, run_command, scrape, shell};
use sandkeeper_client::v1;
use test_ports::Ports;

use super::harness::{Gateways, Reply};

/// A secured cluster with one agent and one gateway, whose monitoring ports are ready.
struct Monitored {
    gateways: Gateways,
    cluster: Cluster,
    agent: String,
    gateway: String,
    _ports: Ports,
}

impl Monitored {
    async fn start(options: ClusterOptions) -> Self {
        let ports = Ports::take(2);
        let [agent, gateway] = [0, 1].map(|index| ports.socket(index).to_string());
        let options = ClusterOptions { agents: 1, security: Security::Secured, ..options };
        let mut cluster = Cluster::prepare(options).await;
        cluster.agents[0].flags.push(format!("--listen-http={agent}"));
        cluster.start_all().await;
        let mut gateways = Gateways::prepare(&cluster, 1).await;
        gateways.flags[0].push(format!("--listen-metrics={gateway}"));
        gateways.restart(0).await;
        for address in [&agent, &gateway] {
            wait_status(address, "/readyz", 200).await;
        }
        Self { gateways, cluster, agent, gateway, _ports: ports }
    }
}

fn strong(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { mode: v1::Mode::Strong.into(), ..shell(name, "exec sleep 600") }
}

/// Returns the body.
async fn wait_status(address: &str, path: &str, expected: u16) -> String {
    eventually(&format!("{address}{path} responds with {expected}"), || async {
        let (status, body) = http_get(address, path).await?;
        if status == expected { Ok(body) } else { Err(format!("{status}: {body}")) }
    })
    .await
}

/// Waits until the samples, named without `sandkeeper_`, have these values.
pub async fn wait_samples(address: &str, expected: &[(&str, u32)]) {
    eventually("the metrics have the expected values", || async {
        let samples = scrape(address).await?;
        expected.iter().try_for_each(|(name, value)| {
            let found = samples.get(&format!("sandkeeper_{name}")).copied();
            if found == Some(f64::from(*value)) { Ok(()) } else { Err(format!("{name} is {found:?}")) }
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_reports_its_work_and_its_readiness() {
    let mut monitored = Monitored::start(ClusterOptions { nodes: 1, ..ClusterOptions::default() }).await;
    let Monitored { cluster, gateways, agent, gateway, .. } = &mut monitored;
    let (client, node) = (cluster.client(), cluster.nodes[0].http.clone());

    let repeatable = v1::CreateSandboxRequest { request_id: "once".to_owned(), ..strong("web") };
    client.create(repeatable.clone()).await.unwrap();
    client.create(repeatable).await.unwrap();
    client.create(shell("web", "true")).await.unwrap_err();
    client.create(shell("short", "true")).await.unwrap();
    let command = vec!["/nonexistent".to_owned()];
    client.create(v1::CreateSandboxRequest { command, ..strong("broken") }).await.unwrap_err();
    let creates = [
        (r#"create_seconds_count{mode="strong",outcome="ok"}"#, 1),
        (r#"create_seconds_count{mode="strong",outcome="duplicate"}"#, 1),
        (r#"create_seconds_count{mode="strong",outcome="rolled_back"}"#, 1),
        (r#"create_seconds_count{mode="fast",outcome="rejected"}"#, 1),
        (r#"create_seconds_count{mode="fast",outcome="ok"}"#, 1),
    ];
    wait_samples(&node, &creates).await;
    let sandboxes = [
        (r#"agent_sandboxes{state="running"}"#, 1),
        (r#"agent_sandboxes{state="exited"}"#, 1),
        (r#"agent_sandboxes{state="starting"}"#, 0),
        (r#"agent_capacity_allocated{resource="slots"}"#, 1),
        ("agent_control_sessions", 1),
        ("agent_ready", 1),
    ];
    wait_samples(agent, &sandboxes).await;
    let starts = [
        (r#"agent_starts_total{outcome="ok"}"#, 2),
        (r#"agent_starts_total{outcome="failed"}"#, 1),
        ("agent_start_seconds_count", 2),
    ];
    wait_samples(agent, &starts).await;
    assert!(scrape(agent).await.unwrap()["sandkeeper_tls_certificate_expiry_timestamp_seconds"] > 1e9);
    // A restarted agent counts the sandboxes that it finds.
    cluster.kill_agent(0);
    cluster.start_agent(0);
    wait_samples(agent, &sandboxes).await;

    let http = gateways.http(0);
    assert_eq!(http.get("/v1/whoami").await.status, 200);
    assert_eq!(http.get("/metrics").await.status, 404);
    for name in ["PRIVATE1", "PRIVATE2"] {
        http.without_token().get(&format!("/sandboxes/{name}")).await;
        Reply::to(http.request(name, &format!("/{name}"))).await;
    }
    let requests = [
        (r#"gateway_requests_total{api="rest",route="/v1/whoami",method="GET",status="200"}"#, 1),
        (r#"gateway_requests_total{api="e2b",route="/sandboxes/{id}",method="GET",status="401"}"#, 2),
        (r#"gateway_requests_total{api="none",route="",method="other",status="404"}"#, 2),
        (r#"gateway_request_seconds_count{api="rest",route="/v1/whoami"}"#, 1),
        ("gateway_ready", 1),
    ];
    wait_samples(gateway, &requests).await;
    assert!(!wait_status(gateway, "/metrics", 200).await.contains("PRIVATE"));
    drop(http);
    wait_samples(gateway, &[("gateway_connections", 0)]).await;

    let mut second = cluster.command("agent --runtime simulated --data-dir");
    second.arg(cluster.folder().join("second")).args(["--listen-http", agent.as_str()]);
    run_command(second).await.failed_saying(&["cannot listen on", "--listen-http"]);

    cluster.terminate_all().await;
    wait_samples(agent, &[(sandboxes[0].0, 0), (sandboxes[1].0, 0)]).await;
    cluster.kill_node(0);
    for (address, reason) in [(agent.as_str(), "no session"), (gateway.as_str(), "cannot use the cluster")] {
        assert!(wait_status(address, "/readyz", 503).await.contains(reason));
        wait_status(address, "/healthz", 200).await;
    }
    wait_samples(agent, &[("agent_ready", 0), ("agent_control_sessions", 0)]).await;
}
