//! The flags that control the size of a measurement.

use std::fmt::Write;
use std::time::Duration;

const COMMAND: &str = "cargo run --release -p cluster-tests --features etcd --bin compare --";
const DEFAULT_ROUNDS: u16 = 5;
const DEFAULT_RECORDS: u64 = 1_000_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of rounds; results are medians over the rounds
    #[arg(long, default_value_t = DEFAULT_ROUNDS, value_parser = clap::value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Duration of each workload in a round
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    pub duration: Duration,
    /// Number of sandboxes and etcd records in the part `million`
    #[arg(long, default_value_t = DEFAULT_RECORDS)]
    pub records: u64,
}

impl Args {
    /// The command that repeats the measurement of `part`, with the flags that differ from their defaults.
    pub fn command(&self, part: &str) -> String {
        let mut command = format!("{COMMAND} {part}");
        if self.rounds != DEFAULT_ROUNDS {
            let _ = write!(command, " --rounds {}", self.rounds);
        }
        if self.duration != Duration::from_secs(1) {
            let _ = write!(command, " --duration {}", humantime::format_duration(self.duration));
        }
        if self.records != DEFAULT_RECORDS {
            let _ = write!(command, " --records {}", self.records);
        }
        command
    }
}
