//! A problem, whether it comes from a package or from flags.

use std::path::PathBuf;
use std::time::Duration;

use sandkeeper_client::v1;

use crate::expectation::Expectation;
use crate::grading::Grading;
use crate::source::Source;

/// The most distinct tests of a job.
pub const MAX_TESTS: usize = 1000;
/// The most tests if each link counts.
pub(crate) const MAX_LINKED_TESTS: usize = 5000;
/// The most languages with included files.
pub(crate) const MAX_LANGUAGES: usize = 64;
/// Keeps sums of points finite.
pub(crate) const MAX_POINTS: f64 = 1e15;

#[derive(Default)]
pub struct Problem {
    pub tests: Vec<Test>,
    /// The comparison, the groups, the named files and the output limit.
    pub task: v1::JobTask,
    pub limits: Limits,
    pub checker: Option<Jury>,
    pub interactor: Option<Jury>,
    /// Replaces the job's own verdict and scores.
    pub grading: Option<Grading>,
    pub grader: Option<Jury>,
    /// Tests with the same contents are one test. Otherwise only links are.
    pub merges_copies: bool,
    /// Its judge runs Python with PyPy.
    pub prefers_pypy: bool,
    /// See [`Source::cpp_standard`].
    pub cpp_standard: Option<u8>,
    /// The languages of solutions. Without any, all are permitted.
    pub languages: Vec<String>,
    /// The solutions that the package contains.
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

impl Test {
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.input].into_iter().chain(&self.answer)
    }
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
    /// The size of a solution.
    pub code: Option<u64>,
}

/// How a time limit follows from the slowest correct solution.
#[derive(Clone, Copy)]
pub struct DerivedTime {
    pub factor: f64,
    /// The limit is a multiple of this.
    pub resolution: Duration,
}

impl DerivedTime {
    /// The time limit if the slowest correct solution takes this long.
    pub fn limit_for(self, slowest: Duration) -> Duration {
        self.resolution * ((slowest.div_duration_f64(self.resolution) * self.factor).ceil() as u32).max(1)
    }
}

/// A checker, an interactor or a grader.
pub struct Jury {
    pub source: Source,
    /// Its style and limits.
    pub program: v1::JobProgram,
}

pub struct Solution {
    pub source: Source,
    pub expected: Expectation,
}
