//! The cost of a large fleet of idle agents.

use std::time::{Duration, Instant};

use cluster_tests::{Process, processor_time, resident_bytes};
use tokio::time::sleep;

use crate::compare::ours::{self, Fleet};
use crate::compare::progress::Progress;
use crate::compare::section::Section;

/// The number of agent processes, and the number of agents that each simulates.
const PROCESSES: u64 = 4;
const EACH: u64 = 2_500;
/// Time for the work caused by registration to finish.
const SETTLES: Duration = Duration::from_secs(5);
/// The length of the measurement.
const MEASURED: Duration = Duration::from_secs(10);

/// Runs the part and adds its results to `section`.
pub async fn measure(section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let agents = PROCESSES * EACH;
    progress.set_step(format!("registering {agents} agents"));
    let fleets: Vec<_> = (0..PROCESSES).map(|_| Fleet::of(EACH)).collect();
    let began = Instant::now();
    let cluster = ours::start(&fleets, &[]).await;
    let came = began.elapsed().as_secs_f64();
    let leader = cluster.wait_leader().await;
    sleep(SETTLES).await;
    progress.set_step("idle");
    let pids: Vec<u32> =
        cluster.nodes.iter().filter_map(|node| node.process.as_ref()).map(Process::pid).collect();
    let used = || pids.iter().map(|pid| processor_time(*pid)).collect::<Vec<_>>();
    let (began, before) = (Instant::now(), used());
    sleep(MEASURED).await;
    let (took, after) = (began.elapsed(), used());
    section.paragraph(format!(
        "\
Each of {agents} idle simulated agents has a session with every control node. At this fleet size the nodes ask for a
heartbeat every 3 s. The leader acknowledges heartbeats after a quorum round. All agents were registered {came:.0} s
after the cluster was started."
    ));
    let rows = (0..pids.len()).map(|node| {
        let share = after[node].saturating_sub(before[node]).as_secs_f64() / took.as_secs_f64() * 100.0;
        let memory = resident_bytes(pids[node]) >> 20;
        let role = if node == leader { "leader" } else { "follower" };
        vec![role.to_owned(), format!("{share:.1}"), memory.to_string()]
    });
    section.table(&["Node", "% of one CPU", "Memory, MiB"], rows);
    Ok(())
}
