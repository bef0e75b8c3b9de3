//! A problem, whether it comes from a package or from flags.

use std::path::PathBuf;
use std::time::Duration;

use sandkeeper_client::v1;

use super::expectation::Expectation;
use super::source::Source;

/// The most cases of a job.
pub const MAX_TESTS: usize = 1000;

#[derive(Default)]
pub struct Problem {
    pub tests: Vec<Test>,
    /// The comparison, the groups, the named files and the output limit.
    pub task: v1::JobTask,
    pub limits: Limits,
    pub checker: Option<Jury>,
    pub interactor: Option<Jury>,
    /// The package's own.
    pub solutions: Vec<Solution>,
    /// Files that are compiled with each solution. Those without a language serve the languages that have none.
    pub included: Vec<Source>,
}

pub struct Test {
    pub name: String,
    pub input: PathBuf,
    pub answer: Option<PathBuf>,
    /// Its case without the data.
    pub case: v1::JobCase,
}

/// Sizes are in bytes.
#[derive(Default)]
pub struct Limits {
    pub cpu_time: Option<Duration>,
    /// Applies without `cpu_time`.
    pub derived_time: Option<DerivedTime>,
    pub memory: Option<u64>,
    pub compile_time: Option<Duration>,
    pub compile_memory: Option<u64>,
}

/// How a time limit follows from the slowest correct solution.
#[derive(Clone, Copy)]
pub struct DerivedTime {
    pub factor: f64,
    /// The limit is a multiple of this.
    pub resolution: Duration,
}

impl DerivedTime {
    pub fn of(self, slowest: Duration) -> Duration {
        self.resolution * ((slowest.div_duration_f64(self.resolution) * self.factor).ceil() as u32).max(1)
    }
}

/// A checker or an interactor.
pub struct Jury {
    pub source: Source,
    /// Its style and limits.
    pub program: v1::JobProgram,
}

pub struct Solution {
    pub source: Source,
    pub expected: Expectation,
}
