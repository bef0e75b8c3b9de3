//! Judges whether the measurements of a soak level off.

use std::collections::BTreeMap;

use anyhow::Context;
use comfy_table::Table;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use serde::Serialize;

/// The number of rounds.
pub const ROUNDS: usize = 12;
/// No process restarts in this many rounds from the start, because a restart would hide its leaks.
pub const STEADY_ROUNDS: usize = 8;
/// Caches and retention periods fill in this many rounds.
const WARM_UP_ROUNDS: usize = 4;

/// The results of a soak.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Levels {
    resources: BTreeMap<String, Resource>,
    workloads: BTreeMap<&'static str, Runs>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Resource {
    /// The growth that counts as noise.
    tolerance: u64,
    /// The lowest measurement after each round.
    rounds: Vec<u64>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Runs {
    /// In each third of the soak.
    successes: [usize; 3],
    failures: usize,
}

impl Resource {
    /// The level at the end of each third: the lower of its last two rounds. A leak raises both, and a late cleanup one.
    fn levels(&self) -> [Option<u64>; 3] {
        [WARM_UP_ROUNDS, STEADY_ROUNDS, ROUNDS]
            .map(|end| self.rounds.get(end - 2..end)?.iter().copied().min())
    }

    fn grows(&self) -> bool {
        let [warm, steady, last] = self.levels();
        steady.max(last) > warm.map(|level| level + self.tolerance)
    }
}

impl Levels {
    /// Records a measurement, which has a line `VALUE TOLERANCE NAME` for each resource.
    pub(super) fn record(&mut self, round: usize, lines: &str) -> anyhow::Result<()> {
        for line in lines.lines() {
            let mut words = line.splitn(3, ' ');
            let mut parse =
                || Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?, words.next()?));
            let (value, tolerance, name) =
                parse().with_context(|| format!("invalid measurement {line:?}"))?;
            let resource = self.resources.entry(name.to_owned()).or_default();
            resource.tolerance = tolerance;
            resource.rounds.resize(round + 1, value);
            resource.rounds[round] = resource.rounds[round].min(value);
        }
        Ok(())
    }

    /// Records whether each run of a workload succeeded.
    pub(super) fn count(&mut self, round: usize, workload: &'static str, runs: &[bool]) {
        let successes = runs.iter().filter(|succeeded| **succeeded).count();
        let counts = self.workloads.entry(workload).or_default();
        counts.successes[round * 3 / ROUNDS] += successes;
        counts.failures += runs.len() - successes;
    }

    /// The last round's measurements in one line.
    pub(super) fn latest(&self) -> String {
        let last = |(name, resource): (_, &Resource)| Some(format!("{name} {}", resource.rounds.last()?));
        self.resources.iter().filter_map(last).collect::<Vec<_>>().join(", ")
    }

    /// The reasons why the soak has failed.
    pub fn failures(&self) -> Vec<String> {
        let growing = self.resources.iter().filter(|(_, resource)| resource.grows());
        let idle = self.workloads.iter().filter(|(_, runs)| runs.successes.contains(&0));
        let growing = growing.map(|(name, resource)| format!("GROWS: {name}: {:?}", resource.rounds));
        growing.chain(idle.map(|(name, _)| format!("NO SUCCESS in a third of the soak: {name}"))).collect()
    }

    /// The tables of the workloads and the resources.
    pub fn tables(&self) -> [Table; 2] {
        let [mut workloads, mut resources] =
            [("successes", "failures"), ("level", "tolerance")].map(|ends| {
                let mut table = Table::new();
                table.load_style(UTF8_BORDERS_ONLY);
                table.set_header([ends.0, "warm-up", "without restarts", "all faults", ends.1]);
                table
            });
        for (name, runs) in &self.workloads {
            let [warm, steady, last] = runs.successes.map(|count| count.to_string());
            workloads.add_row([(*name).to_owned(), warm, steady, last, runs.failures.to_string()]);
        }
        for (name, resource) in &self.resources {
            let [warm, steady, last] =
                resource.levels().map(|level| level.map_or("-".into(), |n| n.to_string()));
            resources.add_row([name.clone(), warm, steady, last, resource.tolerance.to_string()]);
        }
        [workloads, resources]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaks_and_idle_workloads_fail_a_soak() {
        let mut levels = Levels::default();
        for round in 0..ROUNDS {
            for (name, value) in [
                ("cache", round.min(2) * 100),
                ("noise", round / 4),
                ("late cleanup", round % 2 * 100),
                ("leak until a restart", round % STEADY_ROUNDS),
                ("leak at restarts", round.saturating_sub(STEADY_ROUNDS) * 2),
            ] {
                levels.record(round, &format!("{value} 2 {name}\n999 2 {name}")).unwrap();
            }
            levels.count(round, "flaky", &[false, round % 4 == 0]);
            levels.count(round, "stuck", &[round < STEADY_ROUNDS]);
        }
        let failures = levels.failures();
        let names: Vec<_> = failures.iter().filter_map(|line| line.split(": ").nth(1)).collect();
        assert_eq!(names, ["leak at restarts", "leak until a restart", "stuck"]);
        assert!(levels.record(0, " 2 no value").is_err());
    }
}
