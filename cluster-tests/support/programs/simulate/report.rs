//! The results of one or more seeds.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub seed: u64,
    pub trace: String,
    pub violation: Option<String>,
    /// The faults, events and calls that led to the violation.
    pub timeline: Vec<String>,
    #[serde(flatten)]
    pub totals: Totals,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Totals {
    pub simulated_seconds: f64,
    pub cpu_seconds: f64,
    /// Counts by group and name.
    pub counters: BTreeMap<String, BTreeMap<String, u64>>,
}

impl Totals {
    pub fn add(&mut self, other: Self) {
        self.simulated_seconds += other.simulated_seconds;
        self.cpu_seconds += other.cpu_seconds;
        for (group, counts) in other.counters {
            let group = self.counters.entry(group).or_default();
            for (name, count) in counts {
                *group.entry(name).or_default() += count;
            }
        }
    }

    pub fn sum(&self, group: &str) -> u64 {
        self.counters.get(group).map_or(0, |counts| counts.values().sum())
    }

    pub fn summary(&self) -> String {
        format!(
            "{} operations, {} faults and {} marks in {:.0} simulated seconds",
            self.sum("operations"),
            self.sum("faults"),
            self.sum("marks"),
            self.simulated_seconds
        )
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (group, counts) in self.counters.iter().filter(|(_, counts)| !counts.is_empty()) {
            let counts: Vec<_> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
            writeln!(f, "{group}: {}\n", counts.join(", "))?;
        }
        f.write_str(&self.summary())
    }
}
