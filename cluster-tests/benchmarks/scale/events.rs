//! The things that happen to the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::eventually_for;
use nix::sys::signal::Signal;
use sandkeeper_client::v1;
use sandkeeper_load::{DEFAULT_BATCH, Load, Target, Work, connections};
use tokio::time::sleep;

use super::measurement::Measurement;
use super::report::Report;
use super::rig::{NAMESPACE, Rig, TIMEOUT};
use super::watcher::Watcher;

/// The number of concurrent life cycles.
const CALLERS: u16 = 256;
/// How long an idle cluster and a failover are observed. It exceeds the default `lost_after`, so a loss would show.
pub const OBSERVED: Duration = Duration::from_secs(12);

/// Starts agent processes until that many run.
pub async fn register(rig: &mut Rig, report: &mut Report, processes: u64) -> anyhow::Result<()> {
    let mut measurement = Measurement::without_probe(rig).await?;
    let before = rig.agents();
    for process in 0..processes as usize {
        if rig.cluster.agents[process].process.is_none() {
            rig.cluster.start_agent(process);
        }
    }
    // The probe needs an agent.
    rig.wait_for_metrics(|metrics| {
        metrics.require(r#"sandkeeper_agents{status="READY"}"#, |found| found > 0)
    })
    .await;
    measurement.start_probe(rig);
    rig.wait_whole().await;
    measurement.record(rig, report, &format!("{} agents register", rig.agents() - before)).await.map(drop)
}

/// Creates sandboxes until the agents have their share, and waits until all are RUNNING.
pub async fn fill(rig: &mut Rig, report: &mut Report) -> anyhow::Result<()> {
    let name = format!("{} sandboxes start", rig.sandboxes() - rig.filled);
    let measurement = Measurement::start_flood(rig).await?;
    super::fill::create_missing(rig).await?;
    rig.wait_whole().await;
    measurement.record_and_audit(rig, report, &name).await.map(drop)
}

pub async fn idle(rig: &Rig, report: &mut Report) -> anyhow::Result<()> {
    let measurement = Measurement::start(rig).await?;
    sleep(OBSERVED).await;
    measurement.record(rig, report, "Only the probe runs").await.map(drop)
}

/// Runs life cycles as fast as possible.
pub async fn cycle(rig: &Rig, report: &mut Report, duration: Duration) -> anyhow::Result<()> {
    let clients = (0..connections(CALLERS, rig.cluster.nodes.len())).map(|_| rig.cluster.client());
    let target = Target::new(clients.collect(), NAMESPACE.to_owned());
    target.check().await?;
    let measurement = Measurement::start_flood(rig).await?;
    let found =
        Work::Cycle.run(&target, Load { callers: CALLERS, duration, rate: None }, DEFAULT_BATCH).await?;
    ensure!(found.errors.is_empty(), "life cycles failed: {:?}", found.errors);
    let name = format!("{:.0} life cycles a second", found.done as f64 / found.took.as_secs_f64());
    measurement.record_and_audit(rig, report, &name).await.map(drop)
}

/// Pauses a tenth of the agents until their sandboxes are LOST, and resumes them. A watcher must see both for every sandbox.
pub async fn cut_off(rig: &mut Rig, report: &mut Report) -> anyhow::Result<()> {
    let paused = rig.cluster.agents.last().context("there are no agents")?;
    let process = paused.process.as_ref().context("the agents do not run")?;
    let agents = rig.client.list_agents(v1::ReadOptions::default()).await?.agents;
    let held = agents.into_iter().filter(|agent| agent.agent_id.starts_with(&paused.name));
    let mut held: BTreeMap<_, _> =
        held.map(|agent| (agent.agent_id, agent.allocated.unwrap_or_default().slots)).collect();
    let agents = held.len();
    rig.cut_off = held.keys().cloned().collect();
    held.retain(|_, sandboxes| *sandboxes > 0);
    let sandboxes: u64 = held.values().sum();
    let types = [v1::EventType::SandboxLost, v1::EventType::SandboxRunning];
    let watcher = Watcher::start(&rig.client, NAMESPACE, &types).await?;

    let measurement = Measurement::start(rig).await?;
    process.signal(Signal::SIGSTOP);
    rig.wait_for_metrics(|metrics| {
        metrics.require(r#"sandkeeper_agents{status="LOST"}"#, |found| found >= agents as u64)?;
        metrics.require(r#"sandkeeper_sandboxes{phase="LOST"}"#, |found| found >= sandboxes)
    })
    .await;
    measurement
        .record(rig, report, &format!("{agents} agents and {sandboxes} sandboxes become LOST"))
        .await?;
    let overview = super::pages::overview(rig, sandboxes).await?.figures();
    report
        .notes
        .push(format!("With those sandboxes LOST, a refresh of the console's overview takes {overview}."));

    let measurement = Measurement::start(rig).await?;
    process.signal(Signal::SIGCONT);
    rig.wait_whole().await;
    measurement.record_and_audit(rig, report, "They return").await?;
    for kind in types {
        let seen = watcher.counts(kind).await?;
        if seen != held {
            let count: u64 = seen.values().sum();
            report.add_violation(format!(
                "a watcher got {count} events of type {kind:?} instead of {sandboxes}"
            ));
        }
    }
    Ok(())
}

pub async fn snapshot(rig: &Rig, report: &mut Report) -> anyhow::Result<()> {
    let leader = rig.cluster.client_of(&[rig.cluster.wait_leader().await]).with_deadline(TIMEOUT);
    let measurement = Measurement::start(rig).await?;
    leader.trigger_snapshot().await?;
    measurement.record_and_audit(rig, report, "The leader writes a snapshot").await.map(drop)
}

/// Replaces a follower with an empty one, as the manual describes, and waits until it votes and has the whole history.
pub async fn rebuild_follower(rig: &mut Rig, report: &mut Report) -> anyhow::Result<()> {
    let follower = rig.cluster.follower().await;
    let name = rig.cluster.nodes[follower].name.clone();
    rig.client.remove_member(&name).await?;
    rig.cluster.kill_node(follower);
    std::fs::remove_dir_all(&rig.cluster.nodes[follower].data_dir)?;

    let measurement = Measurement::start(rig).await?;
    rig.cluster.join_node(follower);
    rig.wait_whole().await;
    let client = rig.cluster.client_of(&[follower]);
    eventually_for(TIMEOUT, "the follower votes and has the whole history", || async {
        let status = client.status().await.map_err(|error| error.to_string())?;
        let votes =
            status.members.iter().any(|member| member.name == name && member.role() == v1::MemberRole::Voter);
        let missing = status.history_missing_entries;
        if votes && missing == 0 {
            Ok(())
        } else {
            Err(format!("votes: {votes}, missing entries: {missing}"))
        }
    })
    .await;
    measurement.record_and_audit(rig, report, "A follower is rebuilt from nothing").await.map(drop)
}
