//! What a package expects of a solution.

use std::ops::RangeInclusive;
use std::sync::Arc;

use regex::bytes::Regex;
use sandkeeper_client::v1::{self, CaseStatus, JobStatus};

/// A set of verdicts, with one bit for each of the constants below.
pub type Verdicts = u8;
pub const ACCEPTED: Verdicts = 1;
pub(crate) const PARTIAL: Verdicts = 1 << 1;
pub const WRONG: Verdicts = 1 << 2;
pub const TIME: Verdicts = 1 << 3;
pub const MEMORY: Verdicts = 1 << 4;
pub(crate) const OUTPUT: Verdicts = 1 << 5;
pub(crate) const CRASH: Verdicts = 1 << 6;
pub(crate) const COMPILE: Verdicts = 1 << 7;
pub(crate) const PASSED: Verdicts = ACCEPTED | PARTIAL;

#[derive(Clone, Default)]
pub struct Expectation {
    /// In the package's words.
    pub label: String,
    /// All must hold. Without any, the solution is only shown.
    pub rules: Vec<Rule>,
    /// The rules may hold for the first failure alone, because judges of this format stop there.
    pub is_lazy: bool,
    /// The package's graders decide the verdict, and the rules for the whole problem apply to that.
    pub is_graded: bool,
    /// It must get some of the points, but not all.
    pub is_partial: bool,
    /// Overrides the rules in [`Self::bounds_time`].
    pub sets_time: Option<bool>,
}

#[derive(Clone)]
pub struct Rule {
    /// Selects tests and groups by their names. `None`: the whole problem.
    pub scope: Option<Arc<Regex>>,
    /// Every test gets one of these.
    pub permitted: Verdicts,
    /// Some test gets one of these.
    pub required: Verdicts,
    pub score: Option<RangeInclusive<f64>>,
    /// Overrides `permitted` in [`Expectation::timed_tests`].
    pub sets_time: Option<bool>,
}

impl Rule {
    pub fn new(permitted: Verdicts, required: Verdicts) -> Self {
        Self { scope: None, permitted, required, score: None, sets_time: None }
    }

    fn holds(&self, result: &v1::JobResult, tests: &[String], expected: &Expectation) -> bool {
        let covers = |name: &str| self.scope.as_ref().is_none_or(|scope| scope.is_match(name.as_bytes()));
        let cases = tests.iter().zip(&result.cases).filter(|(name, _)| covers(name));
        let must_pass = self.permitted & !PASSED == 0;
        let statuses: Vec<_> = if expected.is_graded && self.scope.is_none() {
            let overall = result.summary.unwrap_or_default().verdict();
            if must_pass && overall != CaseStatus::Accepted {
                return false;
            }
            vec![overall]
        } else {
            cases.map(|(_, case)| case.status()).collect()
        };
        if statuses.is_empty() || (must_pass && statuses.iter().any(|status| verdict(*status).is_none())) {
            return false;
        }
        let mut found: Vec<_> = statuses.into_iter().filter_map(verdict).collect();
        found.extend((result.status() == JobStatus::CompileError).then_some(COMPILE));
        let fits = |set: Verdicts| set == 0 || (set & !self.permitted == 0 && set & self.required != 0);
        let first_failure = found.iter().copied().find(|verdict| expected.is_lazy && verdict & PASSED == 0);

        // `secret` has all points of a problem.
        let groups = result.groups.iter().filter(|group| covers(&group.name)).map(|group| group.summary);
        let summaries = if covers("secret") { vec![result.summary] } else { groups.collect() };
        let scores: Vec<_> = summaries.into_iter().filter_map(|summary| summary?.score).collect();
        (fits(found.iter().fold(0, |all, one| all | one)) || first_failure.is_some_and(fits))
            && self
                .score
                .as_ref()
                .is_none_or(|range| !scores.is_empty() && scores.iter().all(|score| range.contains(score)))
    }
}

impl Expectation {
    pub fn new(label: &str, rule: Option<Rule>) -> Self {
        Self { label: label.to_owned(), rules: rule.into_iter().collect(), ..Self::default() }
    }

    /// Whether its time counts for a derived limit.
    pub fn bounds_time(&self) -> bool {
        self.sets_time
            .unwrap_or(self.rules.iter().any(|rule| rule.scope.is_none() && rule.permitted & TIME == 0))
    }

    /// If only its time on some tests counts for a derived limit, the indexes of those.
    pub fn timed_tests(&self, tests: &[String]) -> Vec<usize> {
        let is_timed = |rule: &&Rule| rule.sets_time.or(self.sets_time).unwrap_or(rule.permitted & TIME == 0);
        let rules = self.rules.iter().filter(is_timed).filter(|_| !self.bounds_time());
        let scopes: Vec<_> = rules.filter_map(|rule| rule.scope.as_ref()).collect();
        (0..tests.len())
            .filter(|index| !self.is_untimed(&tests[*index]))
            .filter(|index| scopes.iter().any(|scope| scope.is_match(tests[*index].as_bytes())))
            .collect()
    }

    /// Whether a rule leaves this test out of a derived limit.
    pub fn is_untimed(&self, test: &str) -> bool {
        let rules = self.rules.iter().filter(|rule| rule.sets_time == Some(false));
        rules.filter_map(|rule| rule.scope.as_ref()).any(|scope| scope.is_match(test.as_bytes()))
    }

    /// Whether a result is right enough for its time to count.
    pub fn is_measured(&self, result: &v1::JobResult, tests: &[String]) -> bool {
        let is_partial = result.summary.is_some_and(|all| all.verdict() == CaseStatus::PartiallyAccepted);
        self.is_met(result, tests) != Some(false)
            || (self.is_graded && is_partial && result.status() == JobStatus::Exited)
    }

    /// `None`: nothing is expected.
    pub fn is_met(&self, result: &v1::JobResult, tests: &[String]) -> Option<bool> {
        if !matches!(result.status(), JobStatus::Exited | JobStatus::CompileError) {
            return Some(false);
        }
        let summary = result.summary.unwrap_or_default();
        let is_partial = summary.score.map_or((1..summary.total).contains(&summary.accepted), |score| {
            score > 0.0 && summary.max_score.is_none_or(|most| score < most)
        });
        let is_partial = match summary.verdict() {
            _ if !self.is_graded => is_partial,
            CaseStatus::Accepted => is_partial,
            other => other == CaseStatus::PartiallyAccepted,
        };
        let holds = self.rules.iter().all(|rule| rule.holds(result, tests, self));
        (!self.rules.is_empty()).then_some(holds && (is_partial || !self.is_partial))
    }
}

fn verdict(status: CaseStatus) -> Option<Verdicts> {
    Some(match status {
        CaseStatus::Accepted => ACCEPTED,
        CaseStatus::PartiallyAccepted => PARTIAL,
        CaseStatus::WrongAnswer => WRONG,
        CaseStatus::TimeLimit => TIME,
        CaseStatus::MemoryLimit => MEMORY,
        CaseStatus::OutputLimit => OUTPUT,
        CaseStatus::RuntimeError => CRASH,
        CaseStatus::Skipped | CaseStatus::Unspecified => return None,
    })
}
