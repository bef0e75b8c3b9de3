//! The flags that control the size of a measurement.

use std::fmt::Write;
use std::time::Duration;

use sandkeeper_load::Load;

const COMMAND: &str = "cargo run --release -p cluster-tests --features etcd --bin compare --";
const DEFAULT_ROUNDS: u16 = 5;
const DEFAULT_RECORDS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Args {
    /// Number of rounds; results are medians over the rounds
    #[arg(long, default_value_t = DEFAULT_ROUNDS, value_parser = clap::value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Duration of each workload in a round, after a warm-up of half as long [default: 2s in `comparison`, otherwise 1s]
    #[arg(long, value_parser = humantime::parse_duration)]
    pub duration: Option<Duration>,
    /// Number of sandboxes and etcd records in the parts `comparison` and `million`
    #[arg(long, default_value_t = DEFAULT_RECORDS)]
    pub records: u64,
}

/// The load that precedes a measurement of `load`, on the same connections.
pub fn warm_up(load: Load) -> Load {
    Load { duration: load.duration / 2, ..load }
}

impl Args {
    /// The load of one workload in one round.
    pub fn load(&self, callers: u16, rate: Option<u32>) -> Load {
        Load { callers, duration: self.duration.unwrap_or(Duration::from_secs(1)), rate }
    }

    /// The command that repeats the measurement of `part`, with the flags that differ from their defaults.
    pub fn command(&self, part: &str) -> String {
        let mut command = format!("{COMMAND} {part}");
        if self.rounds != DEFAULT_ROUNDS {
            let _ = write!(command, " --rounds {}", self.rounds);
        }
        if let Some(duration) = self.duration {
            let _ = write!(command, " --duration {}", humantime::format_duration(duration));
        }
        if self.records != DEFAULT_RECORDS {
            let _ = write!(command, " --records {}", self.records);
        }
        command
    }
}
