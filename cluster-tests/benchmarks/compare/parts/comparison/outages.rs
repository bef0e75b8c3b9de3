//! Outages after a fault: of the leader, and of a follower with a large state.

use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::resident_bytes;
use nix::sys::signal::Signal;

use crate::compare::system::{ATTEMPT, NODES, System, retry};

/// The polling interval while a node restarts.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What happens to the leader.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// SIGKILL: the kernel closes its connections.
    Killed,
    /// SIGSTOP: it goes silent, like a machine that hangs.
    Frozen,
}

/// The milliseconds from a fault of the leader to the next write through a follower. The old leader then rejoins.
pub async fn failover<S: System>(system: &mut S, fault: Fault, round: u16) -> anyhow::Result<f64> {
    let leader = system.leader().await?;
    let follower = (leader + 1 + usize::from(round) % (NODES - 1)) % NODES;
    let client = system.connect(follower).await?;
    let [before, after] = ["before", "after"].map(|when| format!("{when}-{}-{round}", fault as u8));
    retry(ATTEMPT, async || S::write(&client, &before).await).await.context("before the fault")?;
    let process = system.process(leader).take().context("the leader is not running")?;
    let began = Instant::now();
    process.signal(match fault {
        Fault::Killed => Signal::SIGKILL,
        Fault::Frozen => Signal::SIGSTOP,
    });
    retry(ATTEMPT, async || S::write(&client, &after).await).await.context("after the fault")?;
    let took = began.elapsed();
    match fault {
        Fault::Killed => {
            drop(process);
            system.launch(leader);
        }
        Fault::Frozen => {
            process.signal(Signal::SIGCONT);
            *system.process(leader) = Some(process);
        }
    }
    system.leader().await?;
    Ok(took.as_secs_f64() * 1e3)
}

/// Kills a follower, and returns the seconds from its start until it serves a consistent read.
pub async fn restart<S: System>(system: &mut S, round: u16) -> anyhow::Result<f64> {
    let leader = system.leader().await?;
    let follower = (leader + 1 + usize::from(round) % (NODES - 1)) % NODES;
    let (client, name) = (system.connect(follower).await?, format!("restart-{round}"));
    retry(ATTEMPT, async || S::write(&client, &name).await).await.context("before the restart")?;
    *system.process(follower) = None;
    let began = Instant::now();
    system.launch(follower);
    let read = async || S::read(&system.connect(follower).await?, &name).await;
    retry(POLL_INTERVAL, read).await.context("after the restart")?;
    Ok(began.elapsed().as_secs_f64())
}

/// The resident memory of each node, in MiB.
pub fn memory(system: &mut impl System) -> Vec<f64> {
    let bytes = (0..NODES).filter_map(|node| Some(resident_bytes(system.process(node).as_ref()?.pid())));
    bytes.map(|bytes| bytes as f64 / 1024.0 / 1024.0).collect()
}
