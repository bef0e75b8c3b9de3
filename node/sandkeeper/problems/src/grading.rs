//! Grades the results of a package's tests by the rules of the legacy ICPC format. This module does no I/O.
//!
//! The directories of the tests are a tree of groups. A grader turns the verdicts and scores of a group's children into the
//! group's own. The default grader is here. A package's own runs in a sandbox, so grading waits for its [`Answers`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::{Range, RangeInclusive};

use sandkeeper_client::v1::{self, CaseStatus};

/// Graders print six decimal places.
const PRECISION: f64 = 1e-6;
/// The format's verdicts, the worst first. It has none for the memory limit.
const VERDICTS: [(&str, CaseStatus); 6] = [
    ("RTE", CaseStatus::RuntimeError),
    ("MLE", CaseStatus::MemoryLimit),
    ("TLE", CaseStatus::TimeLimit),
    ("OLE", CaseStatus::OutputLimit),
    ("WA", CaseStatus::WrongAnswer),
    ("AC", CaseStatus::Accepted),
];
pub(crate) const SCORE_MODES: [&str; 4] = ["sum", "avg", "min", "max"];
pub(crate) const VERDICT_MODES: [&str; 4] = ["worst_error", "no_errors", "first_error", "always_accept"];
pub(crate) const ANY_ACCEPTED: &str = "accept_if_any_accepted";
pub(crate) const IGNORE_SAMPLE: &str = "ignore_sample";

/// The result of the package's grader for each question. A question is a line with its arguments, and then its input.
pub type Answers = BTreeMap<String, Result<Grade, GraderFailure>>;

/// Why the package's grader has given no grade.
#[derive(Debug)]
pub struct GraderFailure(pub String);

pub struct Grading {
    pub root: Group,
    pub scale: Scale,
}

#[derive(Clone, Copy)]
pub struct Scale {
    /// Otherwise there are only verdicts.
    pub is_scored: bool,
    /// The validator scores each accepted test.
    pub has_custom_scores: bool,
    /// The lowest score is the best.
    pub minimizes: bool,
}

/// A directory with at least one test in or below it.
pub struct Group {
    /// Its path in `data`, which itself has the empty one.
    pub name: String,
    pub rules: Rules,
    pub children: Vec<Child>,
    /// The indexes of all its tests.
    pub tests: Range<usize>,
}

pub enum Child {
    Test(usize),
    Group(Group),
}

#[derive(Clone, PartialEq)]
pub struct Rules {
    /// The children after the first rejected one do not count.
    pub breaks: bool,
    pub has_custom_grader: bool,
    pub flags: Vec<String>,
    pub accept_score: f64,
    pub reject_score: f64,
    pub range: RangeInclusive<f64>,
}

#[derive(Clone, Copy, Debug)]
pub struct Grade {
    pub verdict: CaseStatus,
    pub score: f64,
}

/// Why a result is not graded.
pub enum Stop {
    /// The package's grader must answer these first.
    Questions(BTreeSet<String>),
    Error(String),
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            breaks: true,
            has_custom_grader: false,
            flags: Vec::new(),
            accept_score: 1.0,
            reject_score: 0.0,
            range: f64::NEG_INFINITY..=f64::INFINITY,
        }
    }
}

impl Rules {
    fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }

    /// The last flag among `modes`, or else the first of those.
    pub fn mode(&self, modes: [&'static str; 4]) -> &'static str {
        let mut given = self.flags.iter().rev();
        given.find_map(|flag| modes.into_iter().find(|mode| mode == flag)).unwrap_or(modes[0])
    }
}

impl Grade {
    /// Reads the output of a grader.
    pub fn parse(output: &str) -> Option<Self> {
        let [code, score] = output.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        Some(Self {
            verdict: VERDICTS.into_iter().find(|(own, _)| *own == code)?.1,
            score: score.parse().ok().filter(|score: &f64| score.is_finite())?,
        })
    }

    fn is_accepted(&self) -> bool {
        self.verdict == CaseStatus::Accepted
    }

    /// The position of its verdict in [`VERDICTS`]. Exceeding the memory limit is a run-time error.
    fn rank(&self) -> usize {
        let position = VERDICTS.iter().position(|(_, own)| *own == self.verdict);
        position.filter(|_| self.verdict != CaseStatus::MemoryLimit).unwrap_or(0)
    }
}

impl Group {
    pub(crate) fn ignores_sample(&self) -> bool {
        self.name.is_empty() && !self.rules.has_custom_grader && self.rules.has(IGNORE_SAMPLE)
    }

    /// Whether it may be accepted although a child is rejected.
    pub(crate) fn may_forgive(&self) -> bool {
        self.rules.has_custom_grader
            || self.rules.mode(VERDICT_MODES) == "always_accept"
            || (self.rules.has(ANY_ACCEPTED) && self.children.len() > 1)
    }

    pub(crate) fn subgroups(&self) -> impl Iterator<Item = &Self> {
        self.children.iter().filter_map(|child| match child {
            Child::Test(_) => None,
            Child::Group(group) => Some(group),
        })
    }

    /// The groups that people know as subtasks: those whose scores are merely added up.
    fn subtasks(&self) -> Vec<&Self> {
        let adds_up = !self.rules.has_custom_grader && self.rules.mode(SCORE_MODES) == "sum";
        if self.ignores_sample() || (adds_up && self.subgroups().count() == self.children.len()) {
            self.subgroups().flat_map(Self::subtasks).collect()
        } else {
            vec![self]
        }
    }

    /// The default grader. There is at least one grade.
    fn combine(&self, grades: &[Grade]) -> Grade {
        let grades = if self.ignores_sample() { &grades[grades.len() - 1..] } else { grades };
        let mut rejected = grades.iter().filter(|grade| !grade.is_accepted());
        let decisive = match self.rules.mode(VERDICT_MODES) {
            _ if self.rules.has(ANY_ACCEPTED) && grades.iter().any(Grade::is_accepted) => None,
            "always_accept" => None,
            "first_error" => rejected.next(),
            _ => rejected.min_by_key(|grade| grade.rank()),
        };
        let scores = grades.iter().map(|grade| grade.score);
        let score = match self.rules.mode(SCORE_MODES) {
            "min" => scores.fold(f64::INFINITY, f64::min),
            "max" => scores.fold(f64::NEG_INFINITY, f64::max),
            "avg" => scores.sum::<f64>() / grades.len() as f64,
            _ => scores.sum(),
        };
        Grade {
            verdict: decisive.map_or(CaseStatus::Accepted, |grade| grade.verdict),
            // Round as a grader that prints its score would.
            score: format!("{score:.6}").parse().unwrap_or(score),
        }
    }

    /// The highest possible score, which is infinite if it is unknown.
    fn max_score(&self, scale: Scale) -> f64 {
        if self.rules.has_custom_grader {
            return *self.rules.range.end();
        }
        let best = |child: &Child| Grade {
            verdict: CaseStatus::Accepted,
            score: match child {
                Child::Group(group) => group.max_score(scale),
                Child::Test(_) if scale.has_custom_scores => f64::INFINITY,
                Child::Test(_) => self.rules.accept_score.max(self.rules.reject_score),
            },
        };
        let grades: Vec<_> = self.children.iter().map(best).collect();
        self.combine(&grades).score.min(*self.rules.range.end())
    }

    fn shown_max_score(&self, scale: Scale) -> Option<f64> {
        Some(self.max_score(scale)).filter(|score| scale.is_scored && !scale.minimizes && score.is_finite())
    }

    /// `grade` is `None` for a group that does not count.
    fn summary(&self, scale: Scale, cases: &[v1::CaseResult], grade: Option<Grade>) -> v1::CaseSummary {
        let own = &cases[self.tests.clone()];
        let accepted = own.iter().filter(|case| case.status() == CaseStatus::Accepted).count();
        let ignored = self.subgroups().find(|group| self.ignores_sample() && group.name == "sample");
        let counted =
            &own[ignored.filter(|_| self.children.len() > 1).map_or(0, |sample| sample.tests.len())..];
        let passes_all = counted.iter().all(|case| case.status() == CaseStatus::Accepted);
        let best = if scale.minimizes { *self.rules.range.start() } else { self.max_score(scale) };
        let verdict = grade.map_or(CaseStatus::Skipped, |grade| {
            let is_best = !scale.is_scored || passes_all || (grade.score - best).abs() <= PRECISION;
            if grade.is_accepted() && !is_best { CaseStatus::PartiallyAccepted } else { grade.verdict }
        });
        v1::CaseSummary {
            verdict: verdict.into(),
            accepted: accepted as u32,
            total: own.len() as u32,
            score: scale.is_scored.then(|| grade.map_or(0.0, |grade| grade.score)),
            max_score: self.shown_max_score(scale),
        }
    }
}

impl Grading {
    /// The score of a perfect solution, if that is the highest and is known.
    pub fn max_score(&self) -> Option<f64> {
        self.root.shown_max_score(self.scale)
    }

    /// Replaces the scores and summaries of a result by the package's. It stays unchanged if this fails.
    pub fn apply(&self, result: &mut v1::JobResult, answers: &Answers) -> Result<(), Stop> {
        if result.cases.len() != self.root.tests.len() {
            return Err(Stop::Error("the result does not have one case for each test".to_owned()));
        }
        let mut walk =
            Walk { scale: self.scale, result, answers, groups: BTreeMap::new(), scores: BTreeMap::new() };
        let overall = walk.group(&self.root)?;
        let Walk { groups, scores, .. } = walk;
        result.summary = Some(self.root.summary(self.scale, &result.cases, Some(overall)));
        if self.scale.is_scored {
            let describe = |group: &Group| v1::GroupResult {
                name: if group.name.is_empty() { "data" } else { &group.name }.to_owned(),
                summary: Some(group.summary(self.scale, &result.cases, groups.get(&*group.name).copied())),
            };
            result.groups = self.root.subtasks().into_iter().map(describe).collect();
            for (index, case) in result.cases.iter_mut().enumerate() {
                case.score = Some(scores.get(&index).copied().unwrap_or(0.0));
            }
        }
        Ok(())
    }
}

/// Visits the groups and tests that count, in their order.
struct Walk<'a, 'r> {
    scale: Scale,
    result: &'r v1::JobResult,
    answers: &'a Answers,
    groups: BTreeMap<&'a str, Grade>,
    scores: BTreeMap<usize, f64>,
}

impl<'a> Walk<'a, '_> {
    fn group(&mut self, group: &'a Group) -> Result<Grade, Stop> {
        let mut grades = Vec::new();
        let mut questions = BTreeSet::new();
        for child in &group.children {
            let graded = match child {
                Child::Test(index) => Ok(self.test(*index, &group.rules)),
                Child::Group(inner) => self.group(inner),
            };
            // A child that waits for the grader may turn out rejected, so nothing is asked about later ones yet.
            let may_be_rejected = !graded.as_ref().is_ok_and(Grade::is_accepted);
            match graded {
                Ok(grade) => grades.push(grade),
                Err(Stop::Questions(more)) => questions.extend(more),
                Err(error) => return Err(error),
            }
            if may_be_rejected && group.rules.breaks {
                break;
            }
        }
        if !questions.is_empty() {
            return Err(Stop::Questions(questions));
        }
        let grade =
            if group.rules.has_custom_grader { self.ask(group, &grades)? } else { group.combine(&grades) };
        let range = &group.rules.range;
        if self.scale.is_scored
            && !(range.start() - PRECISION..=range.end() + PRECISION).contains(&grade.score)
        {
            return Err(Stop::Error(format!(
                "data/{}: the score {} is outside the range from {} to {}; correct the package",
                group.name,
                grade.score,
                range.start(),
                range.end()
            )));
        }
        self.groups.insert(&group.name, grade);
        Ok(grade)
    }

    fn test(&mut self, index: usize, rules: &Rules) -> Grade {
        let case = &self.result.cases[index];
        let accepted = |score| Grade { verdict: CaseStatus::Accepted, score };
        let rejected = |verdict| Grade { verdict, score: rules.reject_score };
        let grade = match case.status() {
            CaseStatus::Accepted if !self.scale.has_custom_scores => accepted(rules.accept_score),
            CaseStatus::Accepted | CaseStatus::PartiallyAccepted => {
                accepted(case.score.unwrap_or(rules.accept_score))
            }
            // --stop-on-failure has ended the job, so the test shares that failure.
            CaseStatus::Skipped | CaseStatus::Unspecified => {
                rejected(self.result.summary.unwrap_or_default().verdict())
            }
            verdict => rejected(verdict),
        };
        self.scores.insert(index, grade.score);
        grade
    }

    fn ask(&self, group: &Group, grades: &[Grade]) -> Result<Grade, Stop> {
        let mut question = group.rules.flags.join(" ").replace('\n', " ") + "\n";
        for grade in grades {
            let score = if self.scale.is_scored { grade.score } else { 0.0 };
            let _ = writeln!(question, "{} {score}", VERDICTS[grade.rank()].0);
        }
        match self.answers.get(&question) {
            None => Err(Stop::Questions([question].into())),
            Some(Err(GraderFailure(error))) => Err(Stop::Error(format!("data/{}: {error}", group.name))),
            Some(Ok(answer)) => {
                // A child shows which kind of run-time error it was.
                let cause = grades.iter().find(|grade| grade.rank() == answer.rank());
                Ok(Grade { verdict: cause.unwrap_or(answer).verdict, ..*answer })
            }
        }
    }
}
