//! Runs a fault injection campaign. Exits with 1 if an invariant is violated or was never checked.
//!
//! ```text
//! cargo run --release -p cluster-tests --bin campaign -- --seed 7 --duration 10m
//! ```
#![allow(clippy::print_stdout, reason = "the program prints a report")]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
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
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let options = Options {
        seed: args.seed,
        duration: args.duration,
        nodes: usize::from(args.nodes),
        faults: args.faults,
        keep: args.keep,
        keep_going: args.keep_going,
        stop_at: args.stop_at,
        without_root: args.without_root,
        secure: args.secure,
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
