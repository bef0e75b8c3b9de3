//! The results of a campaign.

use std::collections::BTreeMap;
use std::path::PathBuf;

use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use serde::Serialize;

use super::soak::levels::Levels;
use super::violation::{Invariant, Violation};
use crate::quantile;

/// A shorter campaign may end before the first move or the first collected object.
const FULL_ACTIVITY_SECONDS: f64 = 60.0;

/// The full report.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Its seed.
    pub seed: u64,
    /// Control nodes.
    pub nodes: usize,
    /// How long it took.
    pub seconds: f64,
    /// Successful writes.
    pub acknowledged: u64,
    /// How many of them were multiplexed. `None` in a soak.
    pub multiplexed: Option<u64>,
    /// Successful reads.
    pub read: u64,
    /// Operations that were refused.
    pub refused: u64,
    /// Calls whose outcome was unknown at first.
    pub unknown: u64,
    /// The length of the history.
    pub events: u64,
    /// Confirmed injections of each fault.
    pub faults: BTreeMap<String, u64>,
    /// Unconfirmed injections of each fault.
    pub faults_without_proof: BTreeMap<String, u64>,
    /// What this machine does not support.
    pub skipped: Vec<String>,
    /// What the volumes did. `None` if the campaign had no volumes.
    pub volumes: Option<Activity>,
    /// The results of a soak.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub soak: Option<Levels>,
    /// Each invariant, in the order of their numbers.
    pub invariants: Vec<Checks>,
    /// From the kill of a leader to the next acknowledged create.
    pub failover: Failover,
    /// The final convergence times.
    pub calm: Calm,
    /// All violations.
    pub violations: Vec<Violation>,
    /// Where logs and data are saved.
    pub kept: Option<PathBuf>,
}

/// The results for one invariant.
#[derive(Clone, Debug, Serialize)]
pub struct Checks {
    /// `I1` to `I20`, and its title.
    pub invariant: String,
    /// How often it was checked.
    pub checks: u64,
    /// How often it did not hold.
    pub violations: usize,
}

/// Seconds since the last fault and call. `None` after a timeout, or if the campaign ended early.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Calm {
    /// Until all replicas had the same digests.
    pub digests_equal_seconds: Option<f64>,
    /// Until agents ran exactly what the state assigns.
    pub agents_converged_seconds: Option<f64>,
}

/// What the volumes of a campaign did.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Activity {
    /// Records that sandboxes wrote and synced.
    pub records: u64,
    /// Checkpoints that the history recorded.
    pub checkpoints: u64,
    /// Attachments on another agent than the volume's previous one.
    pub moves: u64,
    /// Volumes that were created from a snapshot or by a fork.
    pub clones: u64,
    /// Pins that were broken.
    pub broken_pins: u64,
    /// Volumes and snapshots whose damage in the store was repaired.
    pub repairs: u64,
    /// Restored checkpoints whose last record is torn.
    pub torn_records: u64,
    /// Checkpoints that the campaign restored and checked.
    pub restores: u64,
    /// Objects that garbage collection deleted.
    pub collected_objects: u64,
}

impl Activity {
    fn counts(&self) -> [(&'static str, u64); 9] {
        [
            ("records", self.records),
            ("checkpoints", self.checkpoints),
            ("restores", self.restores),
            ("moves", self.moves),
            ("collected objects", self.collected_objects),
            ("clones", self.clones),
            ("broken pins", self.broken_pins),
            ("repairs", self.repairs),
            ("torn records", self.torn_records),
        ]
    }

    /// What a campaign of this length must have seen, but did not.
    fn missing(&self, seconds: f64) -> impl Iterator<Item = &'static str> {
        let required = if seconds < FULL_ACTIVITY_SECONDS { 3 } else { 5 };
        self.counts().into_iter().take(required).filter(|(_, count)| *count == 0).map(|(name, _)| name)
    }

    fn table(&self) -> Table {
        let mut table = table(self.counts().map(|(name, _)| name));
        table.add_row(self.counts().map(|(_, count)| count));
        table
    }
}

/// Failover times in milliseconds.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Failover {
    /// How many leaders were killed.
    pub kills: usize,
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The longest.
    pub max: f64,
    /// All times, sorted.
    pub all: Vec<f64>,
}

impl Failover {
    /// Summarizes these times.
    pub fn of(mut all: Vec<f64>) -> Self {
        all.sort_by(f64::total_cmp);
        let at = |share| quantile(&all, share);
        Self { kills: all.len(), p50: at(0.5), p99: at(0.99), max: at(1.0), all }
    }
}

/// The line of each invariant that the campaign can check.
pub fn checks(counts: &BTreeMap<Invariant, u64>, violations: &[Violation], has_volumes: bool) -> Vec<Checks> {
    let line = |invariant: &Invariant| Checks {
        invariant: invariant.title().to_owned(),
        checks: counts.get(invariant).copied().unwrap_or(0),
        violations: violations.iter().filter(|violation| violation.invariant == *invariant).count(),
    };
    Invariant::ALL.iter().filter(|invariant| has_volumes || !invariant.needs_volumes()).map(line).collect()
}

impl Report {
    /// Whether every invariant was checked and held, sessions and volumes were in use, and a soak has passed.
    pub fn is_proof(&self) -> bool {
        self.violations.is_empty()
            && self.unchecked().next().is_none()
            && self.multiplexed != Some(0)
            && self.idle().next().is_none()
            && self.soak.iter().all(|soak| soak.failures().is_empty())
    }

    fn idle(&self) -> impl Iterator<Item = &'static str> {
        self.volumes.iter().flat_map(|activity| activity.missing(self.seconds))
    }

    fn unchecked(&self) -> impl Iterator<Item = &str> {
        self.invariants.iter().filter(|checks| checks.checks == 0).map(|checks| checks.invariant.as_str())
    }

    /// Formats the report.
    pub fn show(&self) -> String {
        let mut parts = vec![self.operations().to_string(), self.fault_counts().to_string()];
        parts.extend(self.volumes.map(|activity| activity.table().to_string()));
        parts.push(self.invariant_counts().to_string());
        if let (Some(equal), Some(converged)) =
            (self.calm.digests_equal_seconds, self.calm.agents_converged_seconds)
        {
            parts.push(format!(
                "after the last fault: digests equal within {equal:.1} s, agents converged within {converged:.1} s"
            ));
        }
        for skipped in &self.skipped {
            parts.push(format!("SKIPPED: {skipped} (not root, or a tool is missing)"));
        }
        if let Some(soak) = &self.soak {
            parts.extend(soak.tables().iter().map(Table::to_string).chain(soak.failures()));
        } else if self.volumes.is_none() {
            parts.push("SKIPPED: volumes, images, drains, I10 to I13 and I15 to I17 (not root)".to_owned());
        }
        if self.multiplexed == Some(0) {
            parts.push("NO WRITE WAS MULTIPLEXED".to_owned());
        }
        for what in self.idle() {
            parts.push(format!("VOLUMES WERE IDLE: no {what}"));
        }
        for invariant in self.unchecked() {
            parts.push(format!("NEVER CHECKED: {invariant}"));
        }
        for violation in &self.violations {
            let Violation { invariant, what, seconds, .. } = violation;
            parts.push(format!("VIOLATION after {seconds:.1} s of {invariant}: {what}"));
        }
        if let Some(kept) = &self.kept {
            parts.push(format!("logs, data, history and timeline.txt are in {}", kept.display()));
        }
        parts.join("\n")
    }

    fn operations(&self) -> Table {
        let mut table = table([
            "seed",
            "nodes",
            "time",
            "acknowledged",
            "multiplexed",
            "read",
            "refused",
            "indeterminate",
            "events",
            "failover p50",
            "p99",
            "max",
        ]);
        let millis = |millis: f64| format!("{millis:.0} ms");
        table.add_row([
            self.seed.to_string(),
            self.nodes.to_string(),
            format!("{:.0} s", self.seconds),
            self.acknowledged.to_string(),
            self.multiplexed.unwrap_or(0).to_string(),
            self.read.to_string(),
            self.refused.to_string(),
            self.unknown.to_string(),
            self.events.to_string(),
            millis(self.failover.p50),
            millis(self.failover.p99),
            millis(self.failover.max),
        ]);
        table
    }

    fn fault_counts(&self) -> Table {
        let mut table = table(["fault", "confirmed", "unconfirmed"]);
        let names: std::collections::BTreeSet<_> =
            self.faults.keys().chain(self.faults_without_proof.keys()).collect();
        for name in names {
            let count = |of: &BTreeMap<String, u64>| of.get(name).copied().unwrap_or(0).to_string();
            table.add_row([name.clone(), count(&self.faults), count(&self.faults_without_proof)]);
        }
        table
    }

    fn invariant_counts(&self) -> Table {
        let mut table = table(["invariant", "checks", "violations"]);
        for checks in &self.invariants {
            table.add_row([
                checks.invariant.clone(),
                checks.checks.to_string(),
                checks.violations.to_string(),
            ]);
        }
        table
    }
}

fn table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY);
    table.set_header(header);
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_volumes_are_reported() {
        let missing = |activity: Activity, seconds| activity.missing(seconds).collect::<Vec<_>>();
        assert_eq!(missing(Activity::default(), 10.0), ["records", "checkpoints", "restores"]);
        let some = Activity { records: 9, checkpoints: 1, restores: 1, ..Activity::default() };
        assert!(missing(some, 10.0).is_empty());
        assert_eq!(missing(some, 120.0), ["moves", "collected objects"]);
    }

    #[test]
    fn quantiles_use_the_nearest_rank() {
        let failover = Failover::of((1..=100).rev().map(f64::from).collect());
        assert_eq!((failover.p50, failover.p99, failover.max), (50.0, 99.0, 100.0));
        assert_eq!(Failover::of(Vec::new()).max.to_bits(), 0.0_f64.to_bits());
    }
}
