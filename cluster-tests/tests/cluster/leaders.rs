//! Leaders that crash, pause and return.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_tests::blocking::eventually_every;
use cluster_tests::{Cluster, ClusterOptions, by_id, children_of, eventually, get, scrape, shell};
use futures::future::join_all;
use sandkeeper_client::v1::create_sandbox_request::Expiry;
use sandkeeper_client::{Client, ClientError, v1};

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_kill_neither_loses_nor_duplicates_creates_in_flight() {
    let options = ClusterOptions { slots: 4_000, agent_flags: simulated(), ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    let mut total = 0;
    for round in 0..3 {
        let leader = cluster.wait_leader().await;
        let clients: Vec<_> =
            (0..32).map(|index| cluster.client_of(&[index % 3, (index + 1) % 3, (index + 2) % 3])).collect();
        let (acknowledged, killed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let creates = clients.into_iter().enumerate().map(|(index, client)| {
            let (acknowledged, killed) = (Arc::clone(&acknowledged), Arc::clone(&killed));
            async move {
                let mut ids = Vec::new();
                for number in 0.. {
                    if killed.load(Ordering::SeqCst) {
                        break;
                    }
                    let made = client.create(shell(&format!("r{round}-{index}-{number}"), "sleep 600")).await;
                    acknowledged.fetch_add(1, Ordering::SeqCst);
                    ids.push(made.unwrap().sandbox.unwrap().sandbox_id);
                }
                ids
            }
        });
        let creates = tokio::spawn(join_all(creates));
        // Kill it when some creates are acknowledged and all clients have one in flight.
        eventually_every(Duration::from_millis(1), "creates are answered", || {
            acknowledged.load(Ordering::SeqCst) >= 32
        });
        cluster.kill_node(leader);
        killed.store(true, Ordering::SeqCst);
        let mut ids = creates.await.unwrap().concat();
        let made = ids.len();
        ids.sort();
        ids.dedup();
        assert_eq!(ids.len(), made, "each create made one sandbox");
        total += made as u64;
        let client = cluster.client_of(&cluster.running());
        for id in &ids {
            assert!(get(&client, id).await.unwrap().is_some(), "{id} was acknowledged");
        }
        cluster.start_node(leader);
        cluster.wait_ready().await;
        let view = cluster.wait_identical().await;
        assert_eq!(view.sandboxes, total, "nothing was made twice");
    }
    cluster.assert_nobody_diverged();
}

fn simulated() -> Vec<String> {
    vec!["--runtime".into(), "simulated".into()]
}

#[tokio::test(flavor = "multi_thread")]
async fn no_state_is_lost_when_all_nodes_are_killed_at_once() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client();
    let mut ids = Vec::new();
    for index in 0..5 {
        ids.push(
            client
                .create(shell(&format!("s{index}"), "sleep 600"))
                .await
                .unwrap()
                .sandbox
                .unwrap()
                .sandbox_id,
        );
    }
    for id in &ids {
        cluster.wait_phase(id, v1::Phase::Running).await;
    }
    let before = cluster.wait_identical().await;
    for index in 0..3 {
        cluster.kill_node(index);
    }
    for id in &ids {
        assert!(!children_of(id).is_empty(), "sandboxes run on without any control node");
    }
    for index in 0..3 {
        cluster.start_node(index);
    }
    cluster.wait_ready().await;
    let after = cluster.wait_identical().await;
    assert!(after.revision >= before.revision);
    for id in &ids {
        assert_eq!(cluster.wait_phase(id, v1::Phase::Running).await.generation, 1);
    }
    assert_eq!(after.allocated.unwrap().slots, 5);
    cluster.assert_nobody_diverged();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_the_purged_log_catches_up_by_snapshot() {
    let flags = ["--history-retain-entries", "64", "--snapshot-log-bytes", "32KiB"];
    let options = ClusterOptions {
        slots: 512,
        agent_flags: simulated(),
        server_flags: flags.map(str::to_owned).to_vec(),
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start_with(options).await;
    let follower = cluster.follower().await;
    cluster.kill_node(follower);
    let applied = cluster.client_of(&cluster.running()).status().await.unwrap().applied_index;
    let client = cluster.client_of(&cluster.running());
    client.create(shell("stays", "sleep 600")).await.unwrap();
    let mut count = 0;
    // Wait until all running nodes have purged the entries that the follower needs.
    eventually("the log is purged beyond the follower's end", || {
        count += 1;
        let (client, cluster) = (client.clone(), &cluster);
        async move {
            let lives = (0..16).map(|index| live_and_die(&client, format!("s{count}-{index}")));
            join_all(lives)
                .await
                .into_iter()
                .collect::<Result<Vec<_>, _>>()
                .map_err(|error| error.to_string())?;
            for index in cluster.running() {
                let status = cluster.client_of(&[index]).status().await.map_err(|error| error.to_string())?;
                if status.purged_index <= applied + 100 {
                    return Err(format!(
                        "n{index} has purged up to {}, wanted {}",
                        status.purged_index,
                        applied + 100
                    ));
                }
            }
            Ok(())
        }
    })
    .await;
    cluster.start_node(follower);
    cluster.wait_ready().await;
    eventually("only one sandbox is left", || async {
        let view = client.capacity(v1::ReadOptions::default()).await.map_err(|error| error.to_string())?;
        if view.sandboxes == 1 { Ok(()) } else { Err(format!("{} are there", view.sandboxes)) }
    })
    .await;
    assert_eq!(cluster.wait_identical().await.sandboxes, 1);
    let status = cluster.client_of(&[follower]).status().await.unwrap();
    assert!(status.snapshot_index > applied, "it came by snapshot: {status:?}");
    cluster.assert_nobody_diverged();
}

async fn live_and_die(client: &Client, name: String) -> Result<(), ClientError> {
    let created = client.create(shell(&name, "sleep 600")).await?;
    let target = created.sandbox.map(|sandbox| by_id(&sandbox.sandbox_id));
    client
        .terminate(v1::TerminateSandboxRequest { r#ref: target, ..v1::TerminateSandboxRequest::default() })
        .await?;
    Ok(())
}

/// A paused leader is replaced, and briefly believes that it still leads when it resumes. It starts nothing: agents
/// reject its term, and its entries reach no quorum.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_paused_and_replaced_starts_nothing() {
    let cluster = Cluster::start().await;
    for round in 0..3 {
        let old = cluster.wait_leader().await;
        let others: Vec<_> = cluster.running().into_iter().filter(|index| *index != old).collect();
        let paused = cluster.client_of(&[old]).with_deadline(Duration::from_secs(60));
        let survivors = cluster.client_of(&others);
        let kept =
            survivors.create(shell(&format!("kept-{round}"), "sleep 600")).await.unwrap().sandbox.unwrap();
        cluster.wait_phase(&kept.sandbox_id, v1::Phase::Running).await;
        cluster.pause_node(old);
        // These wait in the old leader's sockets until it resumes.
        let late: Vec<_> = (0..4)
            .map(|index| {
                let client = paused.clone();
                tokio::spawn(async move {
                    client.create(shell(&format!("late-{round}-{index}"), "sleep 600")).await
                })
            })
            .collect();
        cluster.wait_leader_among(&others).await;
        let terminate = v1::TerminateSandboxRequest {
            r#ref: Some(by_id(&kept.sandbox_id)),
            ..v1::TerminateSandboxRequest::default()
        };
        survivors.terminate(terminate).await.unwrap();
        eventually("it is gone", || async {
            match get(&survivors, &kept.sandbox_id).await {
                Ok(None) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        cluster.resume_node(old);
        for create in late {
            // The resumed node forwards each create to the new leader, which decides it once.
            let sandbox = create.await.unwrap().unwrap().sandbox.unwrap();
            cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Running).await;
        }
        assert!(children_of(&kept.sandbox_id).is_empty(), "what was terminated was not started again");
        cluster.wait_leader().await;
        let view = cluster.wait_identical().await;
        assert_eq!(view.allocated.unwrap().slots, 4);
        cluster.terminate_all().await;
    }
    cluster.assert_nobody_diverged();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_transfers_leadership_and_exits_cleanly() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.wait_leader().await;
    let mut process = cluster.nodes[leader].process.take().unwrap();
    let stopped = tokio::task::spawn_blocking(move || process.terminate());
    let client = cluster.client_of(&cluster.running());
    client.create(shell("next", "sleep 600")).await.unwrap();
    assert_eq!(stopped.await.unwrap(), Some(0));
}

/// A new leader learns from summaries what agents already know. A command for every running sandbox would overload it
/// just when it must keep its leadership.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_sends_agents_no_redundant_commands() {
    const COUNT: usize = 300;
    let options = ClusterOptions { slots: 256, agent_flags: simulated(), ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    let client = cluster.client();
    let creates = (0..COUNT).map(|index| client.create(shell(&format!("s{index}"), "true")));
    join_all(creates).await.into_iter().collect::<Result<Vec<_>, _>>().unwrap();
    let ttl = Expiry::Ttl(prost_types::Duration { seconds: 3600, nanos: 0 });
    let with_terms = v1::CreateSandboxRequest {
        expiry: Some(ttl),
        exposed_ports: vec![8080],
        resources: Some(v1::Resources { cpu_millis: Some(100), memory_bytes: Some(64 << 20) }),
        failure_policy: v1::FailurePolicy::AutoRecreate.into(),
        ..shell("terms", "true")
    };
    client.create(with_terms).await.unwrap();
    let running = |client: Client| async move {
        let phases = vec![v1::Phase::Running.into()];
        let request = v1::ListSandboxesRequest { phases, ..v1::ListSandboxesRequest::default() };
        let running = client.list_all(request).await.map_err(|error| error.to_string())?.sandboxes.len();
        if running == COUNT + 1 { Ok(()) } else { Err(format!("{running} run")) }
    };
    eventually("all run", || running(client.clone())).await;
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    let leader = cluster.wait_leader().await;
    // An agent gets new work only after its inventory is processed.
    let mut agents = BTreeSet::new();
    for index in 0..8 {
        let late = client.create(shell(&format!("late-{index}"), "true")).await.unwrap().sandbox.unwrap();
        agents.insert(cluster.wait_phase(&late.sandbox_id, v1::Phase::Running).await.agent_id);
    }
    assert_eq!(agents.len(), 2, "both agents have got some: {agents:?}");
    let metrics = scrape(&cluster.nodes[leader].http).await.unwrap();
    let calls = ["summary", "inventory", "update"]
        .map(|call| metrics.get(&format!("sandkeeper_applier_calls_total{{call=\"{call}\"}}")).copied());
    assert_eq!(calls, [Some(2.0), None, None]);
}
