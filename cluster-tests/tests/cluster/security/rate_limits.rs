//! A principal's limits reject only that principal's new work.

use cluster_tests::{
    Cluster, ClusterOptions, LONG, Raw, Refused, Security, by_name, eventually, refused, scrape, shell,
};
use futures::{StreamExt, stream};
use sandkeeper_client::{Code, v1};
use tokio::time::timeout;
use v1::create_sandboxes_request::Message as Sent;
use v1::create_sandboxes_response::Message as Received;

async fn start(nodes: usize, server_flags: &[&str]) -> Cluster {
    Cluster::start_with(ClusterOptions {
        nodes,
        agents: 1,
        slots: 512,
        security: Security::Secured,
        agent_flags: vec!["--runtime=simulated".into()],
        server_flags: server_flags.iter().map(ToString::to_string).collect(),
        ..ClusterOptions::default()
    })
    .await
}

async fn connect(cluster: &Cluster, node: usize, name: &str, role: v1::Role, namespace: &str) -> Raw {
    cluster.api_with_token(node, &cluster.create_token(name, role, namespace).await).raw()
}

/// Creates 200 sandboxes in one batch. At one create a second, that uses up the allowance for longer than a test runs.
async fn use_up_creates(user: &Raw) {
    let creates = (0..200).map(|number| shell(&format!("web-{number}"), "true")).collect();
    let batch = v1::BatchCreateSandboxesRequest { creates, ..Default::default() };
    user.sandboxes().batch_create_sandboxes(batch.clone()).await.unwrap();
    assert_rate_limited(&refused("a batch", user.sandboxes().batch_create_sandboxes(batch).await));
}

#[track_caller]
fn assert_rate_limited(refused: &Refused) {
    assert!(refused.is(Code::ResourceExhausted, "RATE_LIMITED").says("user_create_rate").retry);
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_else_gets_through_while_a_users_creates_are_rejected() {
    let cluster = start(3, &["--user-create-rate=1"]).await;
    let (node, term) = (cluster.follower().await, cluster.client().status().await.unwrap().term);
    let noisy = connect(&cluster, node, "noisy", v1::Role::User, "noisy").await;
    let calm = connect(&cluster, node, "calm", v1::Role::User, "calm").await;
    let operator = connect(&cluster, node, "operator", v1::Role::Operator, "").await;
    use_up_creates(&noisy).await;

    let flood = stream::repeat(()).for_each_concurrent(32, |()| async {
        assert_rate_limited(&refused(
            "a create",
            noisy.sandboxes().create_sandbox(shell("more", "true")).await,
        ));
    });
    let others = async {
        let stop = v1::StopSandboxRequest { r#ref: Some(by_name("web-0")), ..Default::default() };
        noisy.sandboxes().stop_sandbox(stop).await.unwrap();
        for number in 1..10 {
            let r#ref = Some(by_name(&format!("web-{number}")));
            let terminate = v1::TerminateSandboxRequest { r#ref, ..Default::default() };
            noisy.sandboxes().terminate_sandbox(terminate).await.unwrap();
            operator.sandboxes().create_sandbox(shell(&format!("tool-{number}"), "true")).await.unwrap();
        }
        // It is RUNNING only after the agent's report has been committed.
        let strong = v1::CreateSandboxRequest { mode: v1::Mode::Strong.into(), ..shell("web", "true") };
        let sandbox = calm.sandboxes().create_sandbox(strong).await.unwrap().into_inner().sandbox.unwrap();
        assert_eq!(sandbox.phase(), v1::Phase::Running);
        eventually("the flood has gone on for two heartbeats", || async {
            let metrics = scrape(&cluster.nodes[node].http).await?;
            let rejected = metrics[r#"sandkeeper_limited_calls_total{limit="user_create_rate"}"#];
            assert!(metrics[r#"sandkeeper_agents{status="READY"}"#] > 0.0);
            // Each of the 32 callers gets at most ten rejections a second.
            if rejected > 700.0 { Ok(()) } else { Err(format!("{rejected} rejections")) }
        })
        .await;
    };
    tokio::select! {
        () = flood => unreachable!("the flood is endless"),
        () = others => {}
    }
    assert_eq!(cluster.client().status().await.unwrap().term, term);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_has_an_allowance_for_each_namespace() {
    let cluster = start(1, &["--user-create-rate=1"]).await;
    let gateway = connect(&cluster, 0, "gateway", v1::Role::Gateway, "").await;
    let acting = |namespace, actor| {
        gateway
            .with_metadata("sandkeeper-acting-namespace", namespace)
            .with_metadata("sandkeeper-actor", actor)
    };
    use_up_creates(&acting("a", "alice")).await;
    assert_rate_limited(&refused(
        "a create",
        acting("a", "bob").sandboxes().create_sandbox(shell("x", "true")).await,
    ));
    acting("b", "bob").sandboxes().create_sandbox(shell("x", "true")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_create_stream_is_slowed_and_holds_a_stream_slot() {
    let cluster = start(1, &["--user-create-rate=20", "--user-streams=1"]).await;
    let user = connect(&cluster, 0, "ci", v1::Role::User, "ci").await;
    let open = v1::OpenCreateStream { client_id: uuid::Uuid::new_v4().to_string(), ..Default::default() };
    let creates = (1..=50).map(|sequence| {
        let create = Some(shell(&format!("web-{sequence}"), "true"));
        Sent::Create(v1::StreamedCreate { sequence, create, ..Default::default() })
    });
    let messages = std::iter::once(Sent::Open(open)).chain(creates);
    let messages =
        stream::iter(messages).map(|message| v1::CreateSandboxesRequest { message: Some(message) });
    // A call stays open for as long as its request does, even if the responses are dropped.
    let (request_open, request_closed) = tokio::sync::oneshot::channel::<()>();
    let messages = messages.chain(stream::pending()).take_until(request_closed);
    let responses = user.sandboxes().create_sandboxes(messages).await;
    let mut responses = responses.unwrap().into_inner();
    let mut times = Vec::new();
    while times.len() < 50 {
        let response = timeout(LONG, responses.message()).await.unwrap().unwrap().unwrap();
        let Some(Received::Answer(answer)) = response.message else { continue };
        let Some(v1::streamed_answer::Result::Created(created)) = answer.result else { panic!("{answer:?}") };
        times.push(created.sandbox.unwrap().create_timestamp);
    }
    // 30 of the creates exceed the burst. A slow machine only makes this longer.
    assert!(times.iter().max().unwrap() - times.iter().min().unwrap() > 500_000_000, "{times:?}");

    let watch = async |raw: &Raw| raw.events().watch_events(v1::WatchEventsRequest::default()).await;
    assert!(refused("a watch", watch(&user).await).is(Code::ResourceExhausted, "TOO_MANY_STREAMS").retry);
    watch(&connect(&cluster, 0, "other", v1::Role::Viewer, "ci").await).await.unwrap();
    drop((request_open, responses));
    eventually("the slot is free", || async { watch(&user).await.map_err(|status| status.to_string()) })
        .await;
}
