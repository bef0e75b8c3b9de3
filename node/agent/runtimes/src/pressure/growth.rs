//! Tracks how much each sandbox has grown during a shortage. Pure.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use sandkeeper_agent_base::spec::SandboxSpec;

/// Older growth is forgotten.
const WINDOW: Duration = Duration::from_secs(20);

/// Identifies one run of a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Generation {
    sandbox_id: String,
    number: u64,
}

impl Generation {
    pub fn new(sandbox: &SandboxSpec) -> Self {
        Self { sandbox_id: sandbox.sandbox_id.clone(), number: sandbox.generation }
    }
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    used: u64,
    time: Instant,
}

/// The measurement at the start of each sandbox's window.
#[derive(Debug, Default)]
pub struct Growth(HashMap<Generation, Sample>);

impl Growth {
    /// Records a measurement, and returns the recent growth. The first one shows none.
    pub fn record(&mut self, sandbox: Generation, used: u64, time: Instant) -> u64 {
        let first = self.0.entry(sandbox).or_insert(Sample { used, time });
        let growth = used.saturating_sub(first.used);
        if time.duration_since(first.time) >= WINDOW {
            *first = Sample { used, time };
        }
        growth
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_growth_is_forgotten() {
        let mut growth = Growth::default();
        let start = Instant::now();
        let sandbox = Generation { sandbox_id: "a".to_owned(), number: 1 };
        for (second, used, expected) in [(0, 50, 0), (1, 60, 10), (20, 70, 20), (21, 70, 0), (22, 9, 0)] {
            assert_eq!(growth.record(sandbox.clone(), used, start + Duration::from_secs(second)), expected);
        }
    }
}
