//! The flags that control the size of a measurement.

use std::time::Duration;

use sandkeeper_load::Load;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Args {
    /// Number of rounds; results are medians over the rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Duration of each workload in a round, after a warm-up of half as long [default: 6s in `comparison`, otherwise 1s]
    #[arg(long, value_parser = humantime::parse_duration)]
    pub duration: Option<Duration>,
    /// Number of sandboxes and etcd records in the part `comparison`
    #[arg(long, default_value_t = 1_000_000)]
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
}
