//! Checks that campaigns find known bugs. Exits with 1 if a bug is missed, or if a campaign without one reports a
//! violation.
//!
//! ```text
//! cargo run -p cluster-tests --profile planted --features planted-bugs --bin planted-bugs -- --bugs no-fence,sync-taken-out --budget 4m
//! ```
#![allow(clippy::print_stdout, reason = "the program prints a report")]

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use cluster_tests::planted::{self, Bug, Hunt, Options};

/// Enable one known bug at a time and check that a campaign finds it
///
/// Builds the binary with the feature `planted-bugs` in the profile `planted` (target/planted). Release builds cannot
/// contain these bugs.
#[derive(Debug, Parser)]
#[command(name = "planted-bugs")]
struct Args {
    /// Test only these bugs (comma-separated). An unknown name prints the list
    #[arg(long, value_delimiter = ',')]
    bugs: Vec<Bug>,
    /// Time limit per bug, spent in 90-second campaigns with consecutive seeds
    #[arg(long, default_value = "6m", value_parser = humantime::parse_duration)]
    budget: Duration,
    /// Seed of the first campaign
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Inject all faults, not only those known to expose the bug
    #[arg(long)]
    all_faults: bool,
    /// Length of the control campaign without a bug; 0s skips it
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
    without: Duration,
    /// Directory for the logs and data of the campaigns
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Build nothing, and use `sandkeeper` and `campaign` from this directory. `sandkeeper` needs the feature `planted-bugs`
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Print one JSON object per bug instead of tables
    #[arg(long)]
    json: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let bugs = if args.bugs.is_empty() { Bug::ALL.to_vec() } else { args.bugs };
    let options = Options {
        bugs,
        budget: args.budget,
        seed: args.seed,
        all_faults: args.all_faults,
        without: args.without,
        keep: args.keep,
        programs: args.programs,
    };
    let tell = |hunt: &Hunt| {
        let line = if args.json { serde_json::to_string(hunt).unwrap_or_default() } else { hunt.to_string() };
        println!("{line}");
    };
    let hunts = planted::hunt(&options, tell)?;
    if !args.json {
        println!("{}", planted::table(&hunts));
    }
    let good = hunts.iter().all(Hunt::is_good);
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
