//! The command line.

use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Parser, ValueEnum};
use sandkeeper_failpoints::Bug;
use tracing_subscriber::filter::Targets;

use crate::faults::Fault;
use crate::scenarios::Scenario;

const DURATION: &str = "30s";

const EXAMPLES: &str = "\
Examples:
  simulate --seed 7                                   Run one seed, and print its trace
  simulate --seeds 200 --twice                        Run many, and check that each repeats exactly
  simulate --operations 100000                        Run seeds until they have that many operations
  simulate --seed 7 --keep logs --log openraft=debug  Replay a seed, and keep a detailed log
  simulate --seeds 50 --faults power-cut,membership   Use only these faults

The exit code is 1 after a violation, and 2 if the simulator cannot run.
After SIGINT or SIGTERM, a run of many seeds starts no more, and prints its totals.";

/// Run a whole cluster with faults in simulated time. The same build and seed always give the same run.
#[derive(Parser)]
#[command(name = "simulate", after_help = EXAMPLES)]
pub struct Options {
    #[command(flatten)]
    pub run: Run,
    /// Run this many consecutive seeds
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["keep", "log"])]
    pub seeds: Option<NonZero<u64>>,
    /// Run seeds until those that passed have this many operations
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["keep", "log", "planted_bugs"])]
    pub operations: Option<u64>,
    /// Run each seed twice, and fail if the traces differ
    #[arg(long, conflicts_with_all = ["keep", "log"])]
    pub twice: bool,
    /// Search for each planted bug, in up to --seeds seeds [default: 300]
    #[arg(long, conflicts_with_all = ["keep", "log", "twice", "json"])]
    pub planted_bugs: bool,
    /// Seeds to run at once [default: the number of CPUs]
    #[arg(long, value_name = "COUNT")]
    pub jobs: Option<NonZero<usize>>,
    /// Print one line of JSON for each seed
    #[arg(long)]
    pub json: bool,
    /// Save the log, the history and the operations in this directory
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// Log more, such as `sandkeeper=debug,openraft=info`
    #[arg(long, value_name = "FILTER", requires = "keep")]
    pub log: Option<Targets>,
}

// Everything that decides a run.
#[derive(Args, Clone)]
pub struct Run {
    /// The seed, or the first of --seeds
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    /// How long to inject faults, in simulated time (at most 1h)
    #[arg(long, default_value = DURATION, value_parser = duration)]
    pub duration: Duration,
    /// Control nodes [default: drawn from the seed]
    #[arg(long, value_parser = PossibleValuesParser::new(["3", "5"]).try_map(|nodes| nodes.parse::<usize>()))]
    pub nodes: Option<usize>,
    /// How busy the clients are [default: drawn from the seed]
    #[arg(long)]
    pub load: Option<Load>,
    /// Whether sandboxes have volumes [default: true if a fault needs them, or drawn from the seed]
    #[arg(long, value_name = "BOOL")]
    pub volumes: Option<bool>,
    /// The faults to inject [default: drawn from the seed]
    #[arg(long, value_delimiter = ',')]
    pub faults: Vec<Fault>,
    /// Run a scripted test instead of random work and faults
    #[arg(long, conflicts_with_all = ["faults", "duration", "load", "volumes"])]
    pub scenario: Option<Scenario>,
    /// Enable this planted bug
    #[arg(long, value_name = "NAME")]
    pub bug: Option<Bug>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Load {
    /// The most faults for each CPU second
    Light,
    /// Few clients that rarely pause
    Medium,
    /// Many clients that never pause
    Heavy,
    /// The most operations for each CPU second, and most of them reads; never drawn
    Dense,
}

pub fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map_or_default(|value| value.get_name().to_owned())
}

fn duration(text: &str) -> anyhow::Result<Duration> {
    let duration = humantime::parse_duration(text)?;
    anyhow::ensure!(duration <= Duration::from_hours(1), "the limit is 1h; run more seeds instead");
    Ok(duration)
}

impl Run {
    /// Whether the run has volumes. `None` if its seed decides.
    pub fn has_volumes(&self) -> anyhow::Result<Option<bool>> {
        let Some(fault) = self.faults.iter().find(|fault| fault.needs_volumes()) else {
            return Ok(self.volumes.or(self.scenario.map(|_| false)));
        };
        anyhow::ensure!(
            self.volumes != Some(false),
            "the fault {} needs volumes; leave out `--volumes false`",
            name_of(fault)
        );
        Ok(Some(true))
    }

    /// The arguments that repeat this run.
    pub fn arguments(&self) -> String {
        let duration = humantime::format_duration(self.duration).to_string().replace(' ', "");
        let faults: Vec<_> = self.faults.iter().map(name_of).collect();
        let flags = [
            ("seed", Some(self.seed.to_string())),
            ("duration", (duration != DURATION).then_some(duration)),
            ("nodes", self.nodes.map(|nodes| nodes.to_string())),
            ("faults", (!faults.is_empty()).then(|| faults.join(","))),
            ("load", self.load.as_ref().map(name_of)),
            ("volumes", self.volumes.map(|volumes| volumes.to_string())),
            ("scenario", self.scenario.as_ref().map(name_of)),
            ("bug", self.bug.map(|bug| bug.name().to_owned())),
        ];
        let flags = flags.into_iter().filter_map(|(flag, value)| Some(format!("--{flag} {}", value?)));
        flags.collect::<Vec<_>>().join(" ")
    }

    pub fn replay_command(&self) -> String {
        format!("{} {}", std::env::args().next().unwrap_or_default(), self.arguments())
    }
}
