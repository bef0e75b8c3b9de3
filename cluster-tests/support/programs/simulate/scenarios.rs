//! Scripted tests of behaviour that takes long to show in real time. The seed still draws the cluster and its timing.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use cluster_tests::chaos::workload::REAL;
use cluster_tests::{by_id, by_name, get, shell};
use rand::seq::SliceRandom as _;
use sandkeeper_client::v1::{self, Phase};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Agent, Cluster, LOW_WATER, until};
use crate::faults::{Injector, both_ways, one_way};
use crate::network::Effect;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Scenario {
    /// A leader that resumes after a long pause marks no agent lost
    PausedLeader,
    /// A node without a leader fails a call long before its deadline
    NoLeader,
    /// A sandbox is running again when its lost agent returns
    ReturningAgent,
    /// A partitioned agent's sandbox is killed before it runs elsewhere
    PartitionedAgent,
    /// Nodes reject creates on low disks, stop on full ones, and return with everything
    FullDisks,
    /// A cluster whose nodes have all moved keeps its sandboxes
    MovedCluster,
    /// Steps of all clocks under a running leader change no lifetime, also after an election
    ClockSteps,
}

impl Scenario {
    pub async fn run(self, faults: &Injector<'_>) -> anyhow::Result<()> {
        match self {
            Self::PausedLeader => Box::pin(paused_leader(faults)).await,
            Self::NoLeader => Box::pin(no_leader(faults.cluster)).await,
            Self::ReturningAgent => Box::pin(returning_agent(faults.cluster)).await,
            Self::PartitionedAgent => Box::pin(partitioned_agent(faults)).await,
            Self::FullDisks => Box::pin(full_disks(faults.cluster)).await,
            Self::MovedCluster => Box::pin(moved_cluster(faults)).await,
            Self::ClockSteps => Box::pin(clock_steps(faults)).await,
        }
    }
}

async fn paused_leader(faults: &Injector<'_>) -> anyhow::Result<()> {
    for _ in 0..3 {
        let leader = faults.cluster.leader().await.context("no node leads")?;
        faults.pause(&leader.machine, Duration::from_secs(4)).await;
        sleep(Duration::from_secs(2)).await;
        let next = faults.cluster.leader().await.context("no node leads")?;
        ensure!(next.machine.name != leader.machine.name, "the paused leader was not replaced");
    }
    for agent in &faults.cluster.agents {
        let filter = v1::EventFilter {
            agent_id: agent.machine.name.to_owned(),
            types: vec![v1::EventType::AgentLost.into()],
            ..Default::default()
        };
        let request = v1::ListEventsRequest { filter: Some(filter), ..Default::default() };
        let lost = faults.cluster.client().events(request).await?.events;
        ensure!(lost.is_empty(), "agents were lost: {lost:?}");
    }
    Ok(())
}

async fn clock_steps(faults: &Injector<'_>) -> anyhow::Result<()> {
    const TTL: i64 = 40;
    let cluster = faults.cluster;
    let client = cluster.client();
    let expiry = v1::create_sandbox_request::Expiry::Ttl(prost_types::Duration { seconds: TTL, nanos: 0 });
    let request = v1::CreateSandboxRequest {
        pool_ref: REAL.to_owned(),
        expiry: Some(expiry),
        ..shell("web", "sleep 3600")
    };
    let began = Instant::now();
    client.create(request).await?;
    for shift in [86_400, -86_400, 0] {
        for node in cluster.all_nodes() {
            node.machine.shift_seconds.set(shift);
        }
        sleep(Duration::from_secs(3)).await;
        let leader = cluster.leader().await.context("no node leads")?;
        faults.pause(&leader.machine, Duration::from_secs(3)).await;
        let web = client.get(by_name("web"), v1::ReadOptions::default()).await?.sandbox.unwrap_or_default();
        let shown = web.expire_time / 1_000_000_000 - shift - UNIX_EPOCH.elapsed()?.as_secs().cast_signed();
        let expected = TTL - began.elapsed().as_secs().cast_signed();
        ensure!(
            (shown - expected).abs() <= 2,
            "{shown} s are left instead of {expected} s, at a shift of {shift} s"
        );
    }
    until("the sandbox has expired", async || {
        client.get(by_name("web"), v1::ReadOptions::default()).await.is_err()
    })
    .await?;
    let lived = began.elapsed().as_secs().cast_signed();
    ensure!((TTL - 1..TTL + 3).contains(&lived), "it lived for {lived} s");
    Ok(())
}

async fn no_leader(cluster: &Cluster) -> anyhow::Result<()> {
    let mut nodes: Vec<_> = cluster.nodes.iter().collect();
    nodes.shuffle(&mut rand::rng());
    for node in &nodes[1..] {
        node.machine.killed.set(1);
    }
    let mut request = tonic::Request::new(v1::TerminateSandboxRequest {
        r#ref: Some(by_name("web")),
        ..Default::default()
    });
    request.set_timeout(Duration::from_mins(10));
    let response =
        timeout(Duration::from_secs(30), nodes[0].api.raw().sandboxes().terminate_sandbox(request)).await?;
    ensure!(response.as_ref().is_err_and(|status| status.code() == tonic::Code::Unavailable), "{response:?}");
    Ok(())
}

async fn returning_agent(cluster: &Cluster) -> anyhow::Result<()> {
    let (first, agent) = start(cluster, "web", v1::FailurePolicy::Manual).await?;
    agent.machine.killed.set(1);
    reaches(cluster, &first, Phase::Lost, 1).await?;
    agent.machine.killed.set(0);
    reaches(cluster, &first, Phase::Running, 1).await?;
    let slots =
        cluster.client().capacity(v1::ReadOptions::default()).await?.allocated.unwrap_or_default().slots;
    let runs = agent.host.lives();
    ensure!(slots == 1 && runs.len() == 1, "it holds {slots} slots after these runs: {runs:?}");
    Ok(())
}

async fn partitioned_agent(faults: &Injector<'_>) -> anyhow::Result<()> {
    let cluster = faults.cluster;
    let nodes: Vec<_> = cluster.nodes.iter().map(|node| &node.machine).collect();
    for cut in ["both", "outgoing", "incoming"] {
        let (first, agent) = start(cluster, cut, v1::FailurePolicy::AutoRecreate).await?;
        let links = match cut {
            "both" => both_ways(&[&agent.machine], &nodes),
            "outgoing" => one_way(&[&agent.machine], &nodes),
            _ => one_way(&nodes, &[&agent.machine]),
        };
        tokio::select! {
            _ = faults.impair(links, Effect::Cut, Duration::from_hours(1)) => {}
            moved = reaches(cluster, &first, Phase::Running, 2) => moved?,
        }
        sleep(Duration::from_secs(5)).await;
        reaches(cluster, &first, Phase::Running, 2).await?;
        let runs = cluster.lives().remove(&first.sandbox_id).unwrap_or_default();
        ensure!(
            matches!(&runs[..], [old, new] if old.last < new.first && old.place != new.place),
            "{cut}: {runs:?}"
        );
    }
    Ok(())
}

async fn full_disks(cluster: &Cluster) -> anyhow::Result<()> {
    let (kept, _) = start(cluster, "kept", v1::FailurePolicy::Manual).await?;
    let (ended, _) = start(cluster, "ended", v1::FailurePolicy::Manual).await?;
    let (client, disks) = (cluster.client(), || cluster.nodes.iter().map(|node| &node.machine.disk));
    let terminate = |sandbox: &v1::Sandbox| {
        let r#ref = Some(by_id(&sandbox.sandbox_id));
        client.terminate(v1::TerminateSandboxRequest { r#ref, ..Default::default() })
    };
    disks().for_each(|disk| disk.low.set(Some(LOW_WATER / 2)));
    sleep(Duration::from_secs(2)).await;
    let request = v1::CreateSandboxRequest { pool_ref: REAL.to_owned(), ..shell("refused", "sleep 3600") };
    let refused = client.create(request).await.err();
    let reason = refused.as_ref().and_then(|error| error.refusal()?.reason.as_deref());
    ensure!(reason == Some("DISK_LOW"), "a create on low disks ended with {refused:?}");
    terminate(&ended).await?;
    until("the sandbox is gone", async || matches!(get(&client, &ended.sandbox_id).await, Ok(None))).await?;

    disks().for_each(|disk| disk.full.set(1.0));
    ensure!(terminate(&kept).await.is_err(), "a write was acknowledged on full disks");
    // A node that has nothing to write keeps running.
    until("a node has stopped", async || cluster.nodes.iter().any(|node| !node.machine.is_up())).await?;
    sleep(Duration::from_secs(2)).await;
    for disk in disks() {
        disk.full.set(0.0);
        disk.low.set(None);
    }
    reaches(cluster, &kept, Phase::Running, 1).await?;
    until("a create succeeds", async || start(cluster, "new", v1::FailurePolicy::Manual).await.is_ok()).await
}

async fn moved_cluster(faults: &Injector<'_>) -> anyhow::Result<()> {
    let cluster = faults.cluster;
    let (first, _) = start(cluster, "before", v1::FailurePolicy::Manual).await?;
    let nodes: Vec<_> = cluster.nodes.iter().collect();
    for moving in [&nodes[..1], &nodes] {
        faults.move_nodes(moving, Duration::from_millis(100)).await?;
    }
    reaches(cluster, &first, Phase::Running, 1).await?;
    until("a create succeeds", async || start(cluster, "new", v1::FailurePolicy::Manual).await.is_ok())
        .await?;
    let runs = cluster.lives().remove(&first.sandbox_id).unwrap_or_default();
    ensure!(runs.len() == 1, "the sandbox had these runs: {runs:?}");
    Ok(())
}

/// A running sandbox that ignores SIGTERM, and its agent.
async fn start<'a>(
    cluster: &'a Cluster,
    name: &str,
    policy: v1::FailurePolicy,
) -> anyhow::Result<(v1::Sandbox, &'a Agent)> {
    let request = v1::CreateSandboxRequest {
        pool_ref: REAL.to_owned(),
        mode: v1::Mode::Strong.into(),
        failure_policy: policy.into(),
        recovery_timeout_seconds: 5,
        ..shell(name, "trap '' TERM; sleep 3600")
    };
    let sandbox = cluster.client().create(request).await?.sandbox.unwrap_or_default();
    let agent = cluster.agents.iter().find(|agent| agent.machine.name == sandbox.agent_id);
    Ok((sandbox, agent.context("the sandbox has no agent")?))
}

async fn reaches(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    phase: Phase,
    generation: u64,
) -> anyhow::Result<()> {
    let client = cluster.client();
    until(&format!("generation {generation} of {} is {phase:?}", sandbox.name), async || {
        matches!(get(&client, &sandbox.sandbox_id).await, Ok(Some(now)) if (now.phase(), now.generation) == (phase, generation))
    })
    .await
}
