//! Kills leaders, and times the first create after each kill.

use std::time::Instant;

use anyhow::Context;
use nix::sys::signal::Signal;
use rustix::io::Errno;
use rustix::process::{Pid, geteuid, getpriority_process, setpriority_process};
use tokio::time::sleep;

use super::events::OBSERVED;
use super::measurement::Measurement;
use super::report::{CostRow, Report};
use super::rig::Rig;
use crate::common::rank;

/// The nice value that gets the least CPU time.
const LOWEST_PRIORITY: i32 = 19;

/// How the agents that the probe does not use share the CPUs with the control nodes.
#[derive(Clone, Copy, PartialEq)]
enum Fleet {
    Competes,
    /// It runs at the lowest priority, which stands in for machines of its own.
    Yields,
}

/// The times of one failover, in milliseconds.
struct Failover {
    /// From the kill to the answer to a STRONG create.
    create: f64,
    /// From the kill to the end of the process. The kernel frees its memory before it closes its connections.
    exit: f64,
}

/// Kills the leader and restarts it, several times. Returns the median times.
pub async fn measure(rig: &mut Rig, report: &mut Report, times: u16) -> anyhow::Result<Vec<CostRow>> {
    let competing = repeat(rig, report, times, Fleet::Competes).await?;
    let mut rows =
        vec![median("First STRONG create after a kill of the leader", &competing, |one| one.create)];
    // Only root may raise a priority again.
    if !geteuid().is_root() {
        eprintln!("Skipped the failovers with agents at the lowest priority: they need root.");
        return Ok(rows);
    }
    let yielding = repeat(rig, report, times, Fleet::Yields).await?;
    rows.extend([
        median("The same, with the other agents at the lowest priority", &yielding, |one| one.create),
        median("Of that, until the killed process has ended", &yielding, |one| one.exit),
        median("Of that, the election and the create", &yielding, |one| one.create - one.exit),
    ]);
    Ok(rows)
}

fn median(name: &'static str, failovers: &[Failover], figure: impl Fn(&Failover) -> f64) -> CostRow {
    let mut millis: Vec<_> = failovers.iter().map(figure).collect();
    CostRow { name, millis: rank(&mut millis, 0.5), bytes: None }
}

async fn repeat(
    rig: &mut Rig,
    report: &mut Report,
    times: u16,
    fleet: Fleet,
) -> anyhow::Result<Vec<Failover>> {
    let mut failovers = Vec::new();
    for _ in 0..times {
        let leader = rig.cluster.wait_leader().await;
        failovers.push(kill(rig, report, leader, fleet).await?);

        let measurement = Measurement::start(rig).await?;
        rig.cluster.start_node(leader);
        rig.wait_whole().await;
        measurement.record_and_audit(rig, report, "It restarts").await?;
    }
    Ok(failovers)
}

async fn kill(rig: &mut Rig, report: &mut Report, leader: usize, fleet: Fleet) -> anyhow::Result<Failover> {
    let usual_priority = getpriority_process(None)?;
    if fleet == Fleet::Yields {
        set_priority_of_other_agents(rig, LOWEST_PRIORITY)?;
    }
    let mut measurement = Measurement::without_probe(rig).await?;
    let mut process = rig.cluster.nodes[leader].process.take().context("the leader does not run")?;
    process.signal(Signal::SIGKILL);
    let killed = Instant::now();
    measurement.start_probe(rig);
    let exit = tokio::task::spawn_blocking(move || {
        process.wait();
        killed.elapsed().as_secs_f64() * 1_000.0
    });
    sleep(OBSERVED).await;
    let name = match fleet {
        Fleet::Competes => "After a kill of the leader",
        Fleet::Yields => {
            set_priority_of_other_agents(rig, usual_priority)?;
            "After a kill of the leader, with the other agents at the lowest priority"
        }
    };
    Ok(Failover { create: measurement.record(rig, report, name).await?, exit: exit.await? })
}

/// Sets the nice value of every thread of the agents that the probe does not use.
fn set_priority_of_other_agents(rig: &Rig, priority: i32) -> anyhow::Result<()> {
    for process in rig.cluster.agents.iter().skip(1).filter_map(|agent| agent.process.as_ref()) {
        for thread in std::fs::read_dir(format!("/proc/{}/task", process.pid()))? {
            let id = thread?.file_name().to_string_lossy().parse()?;
            match setpriority_process(Some(Pid::from_raw(id).context("a thread has no ID")?), priority) {
                // The thread may have ended.
                Ok(()) | Err(Errno::SRCH) => {}
                Err(error) => return Err(error).context("cannot set the priority of an agent"),
            }
        }
    }
    Ok(())
}
