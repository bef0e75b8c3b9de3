//! The Rust client's concurrent writes share sessions, and behave like plain calls.

mod protocol;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, LONG, Security, by_name, eventually, scrape, shell};
use futures::future::{join_all, try_join_all};
use sandkeeper_client::{Client, Code, v1};
use tokio::time::timeout;
use uuid::Uuid;

const CALLERS: u64 = 4;

async fn start(nodes: usize, server_flags: &[&str]) -> Cluster {
    Cluster::start_with(ClusterOptions {
        nodes,
        agents: 1,
        slots: 4_096,
        security: Security::Secured,
        agent_flags: vec!["--runtime=simulated".into()],
        server_flags: server_flags.iter().map(ToString::to_string).collect(),
        ..ClusterOptions::default()
    })
    .await
}

async fn metric(cluster: &Cluster, node: usize, name: &str) -> u64 {
    let metrics = scrape(&cluster.nodes[node].http).await.unwrap();
    metrics.get(&format!("sandkeeper_{name}")).map_or(0, |value| *value as u64)
}

fn fresh() -> v1::CreateSandboxRequest {
    shell(&format!("s-{}", Uuid::new_v4()), "true")
}

/// A create that waits until its deadline, because its pool has no agent.
fn stuck(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest {
        mode: v1::Mode::Strong.into(),
        pool_ref: "empty".to_owned(),
        wait_for_capacity: true,
        ..shell(name, "true")
    }
}

/// Makes concurrent creates. The first begins alone, so it is a plain call. Returns the nodes that served the others.
async fn burst(client: &Client, mode: v1::Mode) -> BTreeSet<String> {
    let create = |_| client.create(v1::CreateSandboxRequest { mode: mode.into(), ..fresh() });
    let created = try_join_all((0..CALLERS).map(create)).await.unwrap();
    created.into_iter().skip(1).map(|created| created.header.unwrap().node).collect()
}

async fn wait_multiplexed_to(cluster: &Cluster, client: &Client, node: usize) {
    eventually("writes are multiplexed to the node", || async {
        let before = client.multiplexed_writes();
        let nodes = burst(client, v1::Mode::Fast).await;
        let count = client.multiplexed_writes() - before;
        let arrived = count == CALLERS - 1 && nodes.iter().eq([&cluster.nodes[node].name]);
        arrived.then_some(()).ok_or_else(|| format!("{count} were, and {nodes:?} responded"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_follow_a_leader_that_is_frozen_killed_or_stopped() {
    let mut cluster = start(3, &[]).await;
    for fault in ["frozen", "killed", "stopped"] {
        let leader = cluster.wait_leader().await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let client = cluster.client_of(&[others[0], others[1], leader]).with_deadline(LONG);
        wait_multiplexed_to(&cluster, &client, leader).await;
        assert_eq!(client.status().await.unwrap().header.unwrap().node, cluster.nodes[others[0]].name);
        if fault == "stopped" {
            let local = v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 };
            let read = client.capacity(local).await.unwrap();
            assert_eq!(
                read.header.unwrap().node,
                cluster.nodes[leader].name,
                "a local read follows the writes"
            );
        }

        // The writes are queued before the fault. One that took effect twice would find its name taken.
        let mut writes = Box::pin(burst(&client, v1::Mode::Strong));
        assert!(futures::poll!(&mut writes).is_pending());
        match fault {
            "frozen" => cluster.pause_node(leader),
            "killed" => cluster.kill_node(leader),
            _ => cluster.stop_node(leader),
        }
        writes.await;
        wait_multiplexed_to(&cluster, &client, cluster.wait_leader_among(&others).await).await;
        if fault == "frozen" {
            cluster.resume_node(leader);
        } else {
            cluster.start_node(leader);
        }
        cluster.wait_ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_concurrent_writes_open_a_session_and_a_refusal_leaves_plain_calls() {
    let cluster = start(1, &["--user-streams=1"]).await;
    let token = cluster.create_token("ci", v1::Role::User, "ci").await;
    let client = cluster.client_with_token(&token);
    let plain = client.to_builder().multiplex_writes(false).build().unwrap();
    for _ in 0..5 {
        client.create(fresh()).await.unwrap();
        burst(&plain, v1::Mode::Fast).await;
    }
    assert_eq!(metric(&cluster, 0, "write_sessions").await, 0);
    wait_multiplexed_to(&cluster, &client, 0).await;

    // The first client holds the user's only session.
    let second = cluster.client_with_token(&token);
    eventually("the second session is refused", || async {
        burst(&second, v1::Mode::Fast).await;
        let refusals = metric(&cluster, 0, r#"limited_calls_total{limit="user_streams"}"#).await;
        (refusals == 1).then_some(()).ok_or_else(|| format!("{refusals} refusals"))
    })
    .await;
    burst(&second, v1::Mode::Fast).await;
    assert_eq!(second.multiplexed_writes(), 0);

    eventually("the idle session is closed", || async {
        let open = metric(&cluster, 0, "write_sessions").await;
        (open == 0).then_some(()).ok_or_else(|| format!("{open} are open"))
    })
    .await;
    wait_multiplexed_to(&cluster, &client, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_write_is_its_own_callers() {
    let cluster = start(1, &["--user-concurrency=1"]).await;
    let admin = cluster.client().with_deadline(LONG);
    let user = admin.with_token(&cluster.create_token("ada", v1::Role::User, "ada").await).unwrap();
    let viewer = admin.with_token(&cluster.create_token("eve", v1::Role::Viewer, "").await).unwrap();
    wait_multiplexed_to(&cluster, &admin, 0).await;
    let before = metric(&cluster, 0, "multiplexed_writes_total").await;

    let checks = async {
        let request = v1::CreateSandboxRequest { request_id: "mine".to_owned(), ..fresh() };
        let created = user.create(request.clone()).await.unwrap();
        assert_eq!(created.sandbox.unwrap().namespace, "ada");
        let plain = user.to_builder().multiplex_writes(false).build().unwrap();
        assert!(plain.create(request.clone()).await.unwrap().duplicate);
        assert!(user.create(request).await.unwrap().duplicate);

        let foreign = v1::CreateSandboxRequest { namespace: "default".to_owned(), ..fresh() };
        assert_eq!(user.create(foreign).await.unwrap_err().reason(), Some("PERMISSION_DENIED"));
        assert_eq!(viewer.create(fresh()).await.unwrap_err().reason(), Some("PERMISSION_DENIED"));
        eventually("the refusal is audited", || async {
            let (log, parts) = (cluster.log_of(0), ["audit", "token eve", "CreateSandbox", "127.0.0.1"]);
            let is_logged = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
            is_logged.then_some(()).ok_or(log)
        })
        .await;

        // A waiting write holds the user's only call, until its caller gives up.
        let limited = async {
            eventually("the create waits", || async {
                user.get(by_name("held"), v1::ReadOptions::default()).await.map_err(|error| error.to_string())
            })
            .await;
            user.with_deadline(Duration::from_secs(1)).create(fresh()).await.unwrap_err();
            assert!(metric(&cluster, 0, r#"limited_calls_total{limit="user_concurrency"}"#).await > 0);
        };
        tokio::select! {
            ended = user.create(stuck("held")) => panic!("{ended:?}"),
            () = limited => {}
        }
        timeout(LONG / 2, user.create(fresh())).await.unwrap().unwrap();

        cluster.revoke_token("ada").await;
        assert_eq!(user.create(fresh()).await.unwrap_err().code(), Some(Code::Unauthenticated));
        admin.create(fresh()).await.unwrap();
    };
    // These make every other write concurrent, and the second waits in the session.
    tokio::select! {
        biased;
        ended = join_all(["a", "b"].map(|name| admin.create(stuck(name)))) => panic!("{ended:?}"),
        () = Box::pin(checks) => {}
    }
    assert_eq!(metric(&cluster, 0, "multiplexed_writes_total").await - before, 10);
}
