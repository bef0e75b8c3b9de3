//! Host networking, fixed host ports, nesting and `process` agents need their grants.

use std::fmt::Debug;

use cluster_tests::{AgentOptions, Cluster, ClusterOptions, Security, shell};
use sandkeeper_client::{Client, ClientError, v1};

async fn user_token(cluster: &Cluster, name: &str, grants: &[v1::Grant]) -> String {
    let request = v1::CreateTokenRequest {
        name: name.into(),
        role: v1::Role::User.into(),
        namespace: "team".into(),
        grants: grants.iter().map(|grant| (*grant).into()).collect(),
        ..Default::default()
    };
    cluster.client().create_token(request).await.unwrap().token
}

#[track_caller]
fn needs(grant: &str, result: Result<impl Debug, ClientError>) {
    let error = result.unwrap_err();
    assert_eq!(error.reason(), Some("PERMISSION_DENIED"), "{error}");
    assert!(error.to_string().contains(&format!("`{grant}`")), "{error}");
}

async fn runs(cluster: &Cluster, client: &Client, create: v1::CreateSandboxRequest) -> v1::Sandbox {
    let id = client.create(create).await.unwrap().sandbox.unwrap().sandbox_id;
    cluster.wait_phase(&id, v1::Phase::Running).await
}

#[tokio::test(flavor = "multi_thread")]
async fn access_to_the_host_needs_a_grant() {
    let flags = ["--runtime", "simulated", "--pool", "simulated", "--slots", "8"].map(str::to_owned).into();
    let fleet = vec![AgentOptions { name: "a1".into(), flags }];
    let options =
        ClusterOptions { nodes: 1, agents: 1, fleet, security: Security::Secured, ..Default::default() };
    let mut cluster = Cluster::prepare(options).await;
    cluster.start_node(0);
    cluster.start_agent(0);
    cluster.wait_ready().await;
    let plain_token = user_token(&cluster, "plain", &[]).await;
    let process_token = user_token(&cluster, "process", &[v1::Grant::Process]).await;
    let (plain, process) =
        (cluster.client_with_token(&plain_token), cluster.client_with_token(&process_token));
    let network =
        cluster.client_with_token(&user_token(&cluster, "network", &[v1::Grant::HostNetwork]).await);
    let ports = cluster.client_with_token(&user_token(&cluster, "ports", &[v1::Grant::HostPorts]).await);

    let job = shell("job", "exec sleep 600");
    needs("process", plain.create(job.clone()).await);
    needs("process", network.create(job.clone()).await);
    assert_eq!(runs(&cluster, &process, job).await.agent_id, "a0");

    // Another user of the namespace must not get onto the host through that sandbox.
    let copy = format!("cp -n team job:/etc/passwd {}", cluster.folder().join("copy").display());
    for line in ["exec -n team job -- true", &copy, "update -n team job --env LD_PRELOAD=/tmp/library.so"] {
        let ended = cluster.try_cli_with_token(&plain_token, line).await;
        assert!(ended.code != Some(0) && ended.stderr.contains("`process`"), "{line}: {ended:?}");
    }
    cluster.cli_with_token(&process_token, "exec -n team job -- true").await;
    cluster.cli_with_token(&process_token, &copy).await;

    // With an agent that isolates, the request is valid, but it is still not placed on the `process` agent.
    cluster.start_agent(1);
    cluster.wait_ready().await;
    assert_eq!(plain.create(shell("other", "true")).await.unwrap_err().reason(), Some("NO_CAPACITY"));

    let container = |name: &str| v1::CreateSandboxRequest {
        name: name.into(),
        image: "image".into(),
        pool_ref: "simulated".into(),
        exposed_ports: vec![80],
        ..Default::default()
    };
    // The agent's default is the host's network.
    assert_eq!(runs(&cluster, &plain, container("default")).await.network(), v1::NetworkMode::Bridge);

    let on_host = v1::CreateSandboxRequest { network: v1::NetworkMode::Host.into(), ..container("host") };
    needs("host-network", plain.create(on_host.clone()).await);
    needs("host-network", ports.create(on_host.clone()).await);
    let batch = v1::BatchCreateSandboxesRequest {
        creates: vec![container("a"), on_host.clone()],
        ..Default::default()
    };
    needs("host-network", plain.batch_create(batch).await);
    assert_eq!(runs(&cluster, &network, on_host).await.network(), v1::NetworkMode::Host);

    let fixed = v1::CreateSandboxRequest { host_ports: [(80, 8080)].into(), ..container("fixed") };
    needs("host-ports", plain.create(fixed.clone()).await);
    needs("host-ports", network.create(fixed.clone()).await);
    assert_eq!(runs(&cluster, &ports, fixed).await.host_ports[&80], 8080);

    let nesting = cluster.client_with_token(&user_token(&cluster, "nesting", &[v1::Grant::Nesting]).await);
    let mut nested = container("nested");
    nested.options.get_or_insert_default().nesting = true;
    needs("nesting", network.create(nested.clone()).await);
    nested.pool_ref = "without-agents".into();
    for granted in [&nesting, &process] {
        assert_eq!(granted.create(nested.clone()).await.unwrap_err().reason(), Some("NO_CAPACITY"));
    }
}
