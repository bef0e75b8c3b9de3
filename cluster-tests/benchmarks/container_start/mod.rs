//! Measures container latency as users see it, alternating with containerd's client `ctr`, crun and bubblewrap.

mod bare;
mod bursts;
mod claims;
mod commands;
mod judge;
mod usage;

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::{Cluster, ClusterOptions, LONG, Security, by_id, shell};
use sandkeeper_client::{Client, ExecEvent, ExecTask, v1};
use test_containerd::{Archive, BUSYBOX, Containerd};

use self::commands::{Programs, STREAM_MIB};
use crate::common::{create, new_table, rank, ratios};

/// Fewer streams would say little about their range.
const LEAST_STREAMS: usize = 5;
/// The rounds that do not count, because they fill caches.
const WARM_UP: usize = 2;

/// Measure containers against ctr, crun and bubblewrap
///
/// Measures a cold job, exec, streaming, a warm claim, bursts and idle containers, in turns with the other programs.
/// Needs root, containerd, crun and bubblewrap.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  cargo measure container-start\n  cargo measure container-start --judge --rounds 10"
)]
pub struct Args {
    /// Rounds of each latency measurement. Streaming, bursts and jobs with many cases take a tenth as many
    #[arg(long, default_value_t = 50)]
    rounds: usize,
    /// Use a secured cluster, in which every connection has mutual TLS
    #[arg(long)]
    secured: bool,
    /// The agent's runtime
    #[arg(long, default_value = "oci", value_parser = ["oci", "containerd"])]
    runtime: String,
    /// Containers in the largest burst. The comparison with ctr takes a fifth as many
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(10..=1_000))]
    containers: u16,
    /// Measure judge jobs and their cases instead. This does not need containerd
    #[arg(long, conflicts_with_all = ["runtime", "containers"])]
    judge: bool,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let Args { rounds, secured, runtime, containers, judge } = args;
    ensure!(rounds > 0, "--rounds must be at least 1");
    let containerd = (!judge).then(Containerd::busybox);
    let mut agent_flags = vec![format!("--runtime={runtime}")];
    agent_flags.extend(
        containerd.iter().map(|daemon| format!("--containerd-address={}", daemon.address().display())),
    );
    let security = if secured { Security::Secured } else { Security::Open };
    let options =
        ClusterOptions { agents: 1, slots: 1_010, agent_flags, security, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options).await;
    cluster.import(&Archive::busybox()).await;
    let client = cluster.client().with_deadline(LONG);
    let Some(containerd) = &containerd else { return Box::pin(judge::measure(&client, rounds)).await };

    let programs = Programs::start(&cluster, containerd, secured).await?;
    let jobs = programs.jobs(rounds).await?.map(|times| percentiles(&times));
    let names = ["sandkeeper run", "the same until it is removed", "ctr run --rm", "crun run", "bwrap"];
    for (name, [p50, p90]) in names.into_iter().zip(jobs) {
        println!(
            "Cold job, {name}: {p50:.1} ms at p50, {p90:.1} ms at p90, {:.2} times ours.",
            p50 / jobs[0][0]
        );
    }
    let execs = programs.execs(rounds)?;
    let streams = programs.streams(rounds.div_ceil(10).max(LEAST_STREAMS))?;
    let mut table = new_table(["Command", "p50 ms", "p90 ms", "ctr p50 ms", "ctr p90 ms", "Speedup (range)"]);
    let streaming = format!("Streaming {STREAM_MIB} MiB");
    for (name, (ours, theirs)) in [("Exec", execs), (streaming.as_str(), streams)] {
        let speedup = ratios(&millis(&theirs), &millis(&ours));
        let ours = percentiles(&ours);
        let theirs = percentiles(&theirs);
        let cells = [ours[0], ours[1], theirs[0], theirs[1]].map(|millis| format!("{millis:.1}"));
        table.add_row([name.to_owned()].into_iter().chain(cells).chain([speedup]));
    }
    println!("{table}\n");

    let (claims, outputs) = Box::pin(claims::measure(&client, rounds)).await?;
    for (name, times) in [("Warm claim to its response", claims), ("Warm claim to the first output", outputs)]
    {
        let [p50, p90] = percentiles(&times);
        println!("{name}: {p50:.1} ms at p50, {p90:.1} ms at p90.");
    }
    cluster.terminate_all().await;

    let count = usize::from(containers / 5);
    let mut speedups = Vec::new();
    for round in 0..rounds.div_ceil(10) {
        let theirs = programs.ctr_burst(round, count).await?;
        let (ours, _) = bursts::burst(&client, count).await?;
        let speedup = theirs.div_duration_f64(ours);
        println!("Burst of {count}: {ours:.1?}, and {theirs:.1?} with ctr, a speedup of {speedup:.2}.");
        speedups.push(speedup);
        cluster.terminate_all().await;
    }
    println!("The median speedup of a burst is {:.2}.", rank(&mut speedups, 0.5));
    bursts::scale(&mut cluster, containers.into()).await
}

/// The 50th and 90th percentiles in milliseconds, without the warm-up.
fn percentiles(times: &[Duration]) -> [f64; 2] {
    let mut millis = millis(times);
    [0.5, 0.9].map(|share| rank(&mut millis, share))
}

/// The times in milliseconds, without the warm-up.
fn millis(times: &[Duration]) -> Vec<f64> {
    times[WARM_UP..].iter().map(|time| time.as_secs_f64() * 1e3).collect()
}

/// A container that only sleeps.
fn idle(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { image: BUSYBOX.to_owned(), ..shell(name, "exec sleep 6000") }
}

/// Starts an [`idle`] container, and returns its id once it runs.
async fn start_idle(client: &Client, name: &str) -> anyhow::Result<String> {
    create(client, v1::CreateSandboxRequest { mode: v1::Mode::Strong.into(), ..idle(name) }).await
}

/// Runs a command that does nothing.
async fn run_true(client: &Client, id: &str) -> anyhow::Result<()> {
    let command = v1::ExecCommand { command: vec!["true".into()], ..Default::default() };
    let (_input, mut output) = client.exec(by_id(id), ExecTask::Command(command)).await?.split();
    ensure!(output.next().await? == ExecEvent::Exited(0), "a command failed in sandbox {id}");
    Ok(())
}
