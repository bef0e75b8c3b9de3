//! Wrong clocks expire no sandbox early, whichever node leads.

use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::{Cluster, eventually, scrape, shell};
use sandkeeper_client::v1;
use sandkeeper_client::v1::create_sandbox_request::Expiry;

const SECOND: i64 = 1_000_000_000;

/// Debug builds of a node read this.
const WRONG_BY: &str = "SANDKEEPER_TEST_CLOCK_WRONG_BY_SECONDS";

fn now() -> i64 {
    i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).unwrap()
}

/// Restarts node 0 with a wrong clock, and makes it the leader.
async fn leads_with_a_clock_wrong_by(cluster: &mut Cluster, seconds: i64) {
    cluster.kill_node(0);
    cluster.wait_leader().await;
    cluster.start_node_with(0, &[(WRONG_BY, &seconds.to_string())]);
    cluster.wait_ready().await;
    cluster.make_leader(0).await;
    cluster.wait_ready().await;
}

/// Checks that a sandbox with a ten-minute TTL has correct times and is not terminated.
async fn time_is_right(cluster: &Cluster, name: &str) {
    let request = v1::CreateSandboxRequest {
        expiry: Some(Expiry::Ttl(prost_types::Duration { seconds: 600, nanos: 0 })),
        ..shell(name, "sleep 600")
    };
    let before = now();
    let created = cluster.client().create(request).await.unwrap().sandbox.unwrap();
    let off = (created.create_timestamp - before).abs();
    assert!(off < 60 * SECOND, "{name}: created {} s away from now", off / SECOND);
    let sandbox = cluster.wait_phase(&created.sandbox_id, v1::Phase::Running).await;
    let ends_in = sandbox.expire_time - before;
    assert!((ends_in - 600 * SECOND).abs() < 60 * SECOND, "{name}: ends in {} s", ends_in / SECOND);
}

#[cfg_attr(not(debug_assertions), ignore = "needs a debug build")]
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_wrong_clock_uses_its_peers_time() {
    let mut cluster = Cluster::start().await;
    time_is_right(&cluster, "before").await;
    leads_with_a_clock_wrong_by(&mut cluster, -7_200).await;
    time_is_right(&cluster, "two-hours-behind").await;
    leads_with_a_clock_wrong_by(&mut cluster, 3_600).await;
    time_is_right(&cluster, "an-hour-ahead").await;
    let skew = scrape(&cluster.nodes[0].http).await.unwrap()["sandkeeper_clock_skew_seconds"];
    assert!((skew - 3_600.0).abs() < 60.0, "it is told by how much: {skew}");
    eventually("all were asked, and each is told by how much", || async {
        let status = cluster.client_of(&[0]).status().await.map_err(|error| error.to_string())?;
        let is = |name: &str, seconds: f64| {
            let found = status.members.iter().find(|member| member.name == name);
            found
                .and_then(|member| member.clock_skew_seconds)
                .is_some_and(|skew| (skew - seconds).abs() < 60.0)
        };
        let right = is("n0", 3_600.0) && is("n1", 0.0) && is("n2", 0.0);
        if right { Ok(()) } else { Err(format!("{:?}", status.members)) }
    })
    .await;
    // As a follower, its clock has no effect.
    cluster.kill_node(0);
    cluster.wait_leader().await;
    cluster.start_node_with(0, &[(WRONG_BY, "3600")]);
    cluster.wait_ready().await;
    time_is_right(&cluster, "led-by-another").await;
    let leader = cluster.wait_leader().await;
    eventually("the leader knows that a follower's clock is wrong", || async {
        let status = cluster.client_of(&[leader]).status().await.map_err(|error| error.to_string())?;
        let found = status.members.iter().find(|member| member.name == "n0");
        let skew = found.and_then(|member| member.clock_skew_seconds).unwrap_or_default();
        if (skew - 3_600.0).abs() < 60.0 { Ok(()) } else { Err(format!("{skew} s")) }
    })
    .await;
    for name in ["before", "two-hours-behind", "an-hour-ahead"] {
        let found =
            cluster.client().get(cluster_tests::by_name(name), v1::ReadOptions::default()).await.unwrap();
        assert_eq!(found.sandbox.unwrap().phase(), v1::Phase::Running, "{name}: an hour is not over");
    }
    cluster.wait_identical().await;
}

/// Restarts every node with a clock that is wrong by this many seconds.
async fn restart_all(cluster: &mut Cluster, seconds: i64) {
    let nodes = 0..cluster.nodes.len();
    for node in nodes.clone() {
        cluster.kill_node(node);
    }
    for node in nodes {
        cluster.start_node_with(node, &[(WRONG_BY, &seconds.to_string())]);
    }
    cluster.wait_ready().await;
}

async fn corrections(cluster: &Cluster, count: usize) {
    eventually("the cluster has corrected its time", || async {
        let events = history(cluster).await;
        let found = events.iter().filter(|event| event.r#type() == v1::EventType::TimeCorrected).count();
        if found == count { Ok(()) } else { Err(format!("{found} corrections")) }
    })
    .await;
}

async fn history(cluster: &Cluster) -> Vec<v1::Event> {
    let client = cluster.client();
    let last = client.capacity(v1::ReadOptions::default()).await.unwrap().revision;
    let mut watch = client.watch(1, v1::EventFilter::default());
    let mut events = Vec::new();
    while (events.len() as u64) < last {
        events.extend(watch.next().await.unwrap().events);
    }
    events
}

async fn sandbox(cluster: &Cluster, name: &str) -> v1::Sandbox {
    let found = cluster.client().get(cluster_tests::by_name(name), v1::ReadOptions::default()).await;
    found.unwrap().sandbox.unwrap()
}

fn assert_near(time: i64, expected: i64, what: &str) {
    assert!((time - expected).abs() < 60 * SECOND, "{what} is off by {} s", (time - expected) / SECOND);
}

#[cfg_attr(not(debug_assertions), ignore = "needs a debug build")]
#[tokio::test(flavor = "multi_thread")]
async fn time_is_right_again_after_all_nodes_have_run_with_wrong_clocks() {
    const MONTH: i64 = 30 * 86_400;
    let mut cluster = Cluster::start().await;
    let began = now();
    let first = cluster.client().create(shell("first", "sleep 600")).await.unwrap().sandbox.unwrap();

    restart_all(&mut cluster, MONTH).await;
    let expiry = Some(Expiry::Ttl(prost_types::Duration { seconds: 600, nanos: 0 }));
    cluster
        .client()
        .create(v1::CreateSandboxRequest { expiry, ..shell("ahead", "sleep 600") })
        .await
        .unwrap();
    restart_all(&mut cluster, 0).await;
    corrections(&cluster, 1).await;
    time_is_right(&cluster, "after-ahead").await;

    restart_all(&mut cluster, -MONTH).await;
    corrections(&cluster, 2).await;
    restart_all(&mut cluster, 0).await;
    corrections(&cluster, 3).await;
    time_is_right(&cluster, "after-behind").await;

    assert_eq!(sandbox(&cluster, "first").await.create_timestamp, first.create_timestamp);
    let ahead = sandbox(&cluster, "ahead").await;
    assert_eq!(ahead.phase(), v1::Phase::Running);
    assert_eq!((ahead.expire_time - ahead.create_timestamp) / SECOND / 60, 10);
    let times: Vec<_> = history(&cluster).await.iter().map(|event| event.time).collect();
    assert!(times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
    assert!(times.iter().all(|time| (began - 60 * SECOND..now() + 60 * SECOND).contains(time)), "{times:?}");

    let date = humantime::format_rfc3339_seconds(SystemTime::now() + std::time::Duration::from_secs(900));
    for (flags, seconds) in [("--ttl 1h".to_owned(), 3_600), (format!("--expire-time {date}"), 900)] {
        cluster.cli(&format!("update ahead {flags}")).await;
        assert_near(sandbox(&cluster, "ahead").await.expire_time, now() + seconds * SECOND, &flags);
    }
    let usage = cluster.client().get_usage(v1::GetUsageRequest::default()).await.unwrap();
    assert_near(usage.until, now(), "the end of the usage");
    let used: f64 = usage.records.iter().map(|record| record.sandbox_seconds).sum();
    assert!(used > 0.0 && used < 4.0 * (now() - began) as f64 / 1e9, "{usage:?}");
    eventually("the leader measures no error", || async {
        let status = cluster.client_of(&[cluster.wait_leader().await]).status().await.unwrap();
        let error = status.time_error_seconds;
        if error.is_some_and(|error| error.abs() < 5.0) { Ok(()) } else { Err(format!("{error:?}")) }
    })
    .await;
    cluster.wait_identical().await;
}
