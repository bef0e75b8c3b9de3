//! The results of a soak test.

use comfy_table::Table;
use serde::Serialize;

use super::tables::Leftover;
use crate::common::new_table;

/// One process at one moment.
#[derive(Clone, Debug, Serialize)]
pub struct Sample {
    pub resident_bytes: u64,
    pub open_files: usize,
}

/// The memory use of one process over time.
#[derive(Debug, Serialize)]
pub struct Memory {
    pub process: String,
    /// One sample for each of the report's moments.
    pub samples: Vec<Sample>,
    pub peak_bytes: u64,
}

impl Memory {
    /// Returns an error message if the process grew by more than `at_most` MiB.
    pub fn kept(&self, at_most: u64) -> Option<String> {
        let (first, last) = (self.samples.first()?, self.samples.last()?);
        let more = last.resident_bytes.saturating_sub(first.resident_bytes) / (1024 * 1024);
        (more > at_most).then(|| format!("{} grew by {more} MiB (limit {at_most} MiB)", self.process))
    }
}

/// The rates and times of one round.
#[derive(Debug, Serialize)]
pub struct Round {
    pub creates_per_second: f64,
    pub terminates_per_second: f64,
    /// From the last terminate response until no node lists a sandbox.
    pub gone_after_seconds: f64,
    /// From then until all request IDs have expired.
    pub forgotten_after_seconds: f64,
}

/// The results of all rounds.
#[derive(Debug, Serialize)]
pub struct Report {
    pub sandboxes: u64,
    pub agents: u64,
    pub concurrency: usize,
    pub rounds: Vec<Round>,
    /// When samples were taken.
    pub moments: Vec<String>,
    pub memory: Vec<Memory>,
    pub left_over: Vec<Leftover>,
    /// One message for each process that retains too much memory.
    pub kept: Vec<String>,
}

impl Report {
    /// Formats the memory use of each process.
    pub fn memory_table(&self) -> Table {
        let moments = self.moments.iter().map(String::as_str);
        let mut table = new_table(["resident MiB"].into_iter().chain(moments).chain(["peak", "open files"]));
        let mib = |bytes: u64| format!("{:.0}", bytes as f64 / (1024.0 * 1024.0));
        for Memory { process, samples, peak_bytes } in &self.memory {
            let mut row = vec![process.clone()];
            row.extend(samples.iter().map(|sample| mib(sample.resident_bytes)));
            row.push(mib(*peak_bytes));
            let files: Vec<_> = [samples.first(), samples.last()]
                .into_iter()
                .flatten()
                .map(|sample| sample.open_files.to_string())
                .collect();
            row.push(files.join(" → "));
            table.add_row(row);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_memory_is_reported() {
        let sample = |mib: u64| Sample { resident_bytes: mib * 1024 * 1024, open_files: 1 };
        let memory = |after| Memory {
            process: "n0".to_owned(),
            samples: vec![sample(50), sample(400), sample(after)],
            peak_bytes: 0,
        };
        assert_eq!(memory(150).kept(100), None);
        let kept = memory(151).kept(100).unwrap();
        assert_eq!(kept, "n0 grew by 101 MiB (limit 100 MiB)");
    }
}
