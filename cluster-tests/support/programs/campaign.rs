//! Runs a fault injection campaign. Exits with 1 if an invariant is violated or was never checked.
//!
//! ```text
//! cargo run --release -p cluster-tests --bin campaign -- --seed 7 --duration 10m
//! ```
#![allow(clippy::print_stdout, reason = "the program prints a report")]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Parser;
use cluster_tests::chaos::violation::Invariant;
use cluster_tests::chaos::{self, Options};
use tokio::signal::unix::{SignalKind, signal};

/// Inject faults into a cluster under load and check its invariants
///
/// Control nodes and agents run as local processes. As root, each node gets its own file system, which can fill up, hang
/// or lose power, and fsync can be delayed or made to fail. Volumes need root too. The report lists what was skipped.
#[derive(Debug, Parser)]
#[command(name = "campaign")]
struct Args {
    /// Seed for the workload and the faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How long to inject faults
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Number of control nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=5))]
    nodes: u16,
    /// Inject only these faults (comma-separated). An unknown name prints the list
    #[arg(long, value_delimiter = ',')]
    faults: Vec<String>,
    /// Directory for logs and data after a violation [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Continue after a violation
    #[arg(long)]
    keep_going: bool,
    /// Time limit for recovery after a fault. Raise it on a shared machine
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    within: Duration,
    /// Stop only at a violation of one of these invariants [default: any]
    #[arg(long, value_delimiter = ',', value_name = "I1,…")]
    stop_at: Vec<Invariant>,
    /// Skip volumes and the faults that need root
    #[arg(long)]
    without_root: bool,
    /// Secure the cluster: nodes and agents use mutual TLS, and the workload uses TLS and a token
    #[arg(long)]
    secure: bool,
    /// Make agents reach the volume store through the control nodes
    #[arg(long, conflicts_with = "without_root")]
    relay: bool,
    /// Run containers, builds, jobs, egress rules and volumes on a secured cluster, and check that resource usage levels
    /// off. Needs root, and a --duration of about 1h
    #[arg(long, conflicts_with = "without_root")]
    soak: bool,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if !args.soak {
        return tokio::runtime::Runtime::new()?.block_on(run(args));
    }
    ensure!(nix::unistd::geteuid().is_root(), "--soak needs root, to create networks and mount volumes");
    // Building the binary may need the host's network.
    cluster_tests::binary();
    let (sender, result) = std::sync::mpsc::sync_channel(1);
    test_networks::alone(async move || drop(sender.send(Box::pin(run(args)).await)));
    result.recv()?
}

async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let options = Options {
        seed: args.seed,
        duration: args.duration,
        nodes: usize::from(args.nodes),
        faults: args.faults,
        keep: args.keep,
        keep_going: args.keep_going,
        stop_at: args.stop_at,
        without_root: args.without_root,
        secure: args.secure || args.soak,
        relay: args.relay,
        soak: args.soak,
        within: args.within,
        quiet: args.json,
    };
    // A signal drops the campaign, which removes its processes and mounts.
    let mut sigterm = signal(SignalKind::terminate())?;
    let report = tokio::select! {
        report = chaos::run(&options) => report?,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = sigterm.recv() => bail!("terminated by SIGTERM"),
    };
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!("{}", report.show());
    }
    Ok(if report.is_proof() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
