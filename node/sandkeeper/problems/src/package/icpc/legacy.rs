//! Reads the grading rules of the legacy format, and derives which tests a job need not run.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use anyhow::{Result, ensure};
use sandkeeper_cli_base::parse::ParseError;
use sandkeeper_client::v1::{self, GroupScoring};

use super::settings::{Settings, one_of};
use crate::grading::{
    ANY_ACCEPTED, Child, Grading, Group, IGNORE_SAMPLE, Rules, SCORE_MODES, Scale, VERDICT_MODES,
};
use crate::package::warnings::warning;
use crate::problem::{MAX_POINTS, Test};

/// A newer package with one of these keys is graded like a legacy one.
pub const KEYS: [&str; 5] = ["on_reject", "grading", "grader_flags", "accept_score", "reject_score"];
/// The limits of a job's groups. A package that exceeds them runs all its tests.
const MAX_GROUPS: usize = 256;
const MAX_NAME_BYTES: usize = 128;
/// A group names only its nearest causes for a skip. A skipped group passes the skip on.
const MAX_DEPENDENCIES: usize = 16;

/// The rules of each directory, by its path in `data`.
pub type Directories = BTreeMap<String, Rules>;

/// The rules that one file sets.
#[derive(Default)]
pub struct Changes {
    breaks: Option<bool>,
    has_custom_grader: Option<bool>,
    flags: Option<Vec<String>>,
    accept_score: Option<f64>,
    reject_score: Option<f64>,
    range: Option<RangeInclusive<f64>>,
}

impl Changes {
    /// From `testdata.yaml`.
    pub fn from_directory(settings: &mut Settings) -> Result<Self> {
        Ok(Self {
            breaks: settings.value("on_reject", one_of("break continue"))?.map(|word| word == "break"),
            has_custom_grader: settings
                .value("grading", one_of("default custom"))?
                .map(|word| word == "custom"),
            flags: settings.words("grader_flags")?,
            ..Self::from_scores(settings)?
        })
    }

    /// From `grading` in `problem.yaml`, where old packages override the rules of all directories.
    pub fn from_problem(settings: &mut Settings) -> Result<Self> {
        let on_reject = settings.value("on_reject", one_of("first_error worst_error grade"))?;
        let breaks = on_reject.filter(|word| word != "worst_error").map(|word| word == "first_error");
        Ok(Self { breaks, ..Self::from_scores(settings)? })
    }

    fn from_scores(settings: &mut Settings) -> Result<Self> {
        let bound = |text: &str| {
            let number = text.parse().ok().filter(|number: &f64| !number.is_nan());
            number.ok_or_else(|| ParseError::from(format!("expected a number, found `{text:.60}`")))
        };
        let score = |text: &str| {
            let number = Some(bound(text)?).filter(|number| number.abs() <= MAX_POINTS);
            number.ok_or_else(|| ParseError::from(format!("it exceeds the limit of {MAX_POINTS:e}")))
        };
        let range = settings.list("range", bound)?;
        let is_valid = |bounds: &Vec<f64>| matches!(bounds[..], [low, high] if low <= high);
        ensure!(
            range.as_ref().is_none_or(is_valid),
            "{}: range must be the lowest and the highest score",
            settings.file
        );
        Ok(Self {
            accept_score: settings.value("accept_score", score)?,
            reject_score: settings.value("reject_score", score)?,
            range: range.map(|bounds| bounds[0]..=bounds[1]),
            ..Self::default()
        })
    }

    pub fn over(&self, rules: &Rules) -> Rules {
        Rules {
            breaks: self.breaks.unwrap_or(rules.breaks),
            has_custom_grader: self.has_custom_grader.unwrap_or(rules.has_custom_grader),
            flags: self.flags.as_ref().unwrap_or(&rules.flags).clone(),
            accept_score: self.accept_score.unwrap_or(rules.accept_score),
            reject_score: self.reject_score.unwrap_or(rules.reject_score),
            range: self.range.as_ref().unwrap_or(&rules.range).clone(),
        }
    }

    /// Warns of the flags that the default grader ignores, if the `rules` of the directory `name` select that.
    pub fn check_flags(&self, rules: &Rules, name: &str, file: &str) {
        if rules.has_custom_grader {
            return;
        }
        if name == "secret" && rules.flags.iter().any(|flag| flag == IGNORE_SAMPLE) {
            warning(&format!(
                "{file}: {IGNORE_SAMPLE} has no effect here, and problemtools rejects it; set grader_flags"
            ));
        }
        let known = [&SCORE_MODES[..], &VERDICT_MODES, &[ANY_ACCEPTED, IGNORE_SAMPLE]].concat();
        for flag in self.flags.iter().flatten().filter(|flag| !known.contains(&flag.as_str())) {
            warning(&format!("{file}: the default grader has no flag {flag:.60}, so it has no effect"));
        }
    }
}

/// `tests` are in the order in which their directories were read.
pub fn grading(scale: Scale, directories: &Directories, tests: &[Test]) -> Grading {
    Grading { root: group("", directories, tests, 0..tests.len()), scale }
}

fn group(name: &str, directories: &Directories, all: &[Test], tests: Range<usize>) -> Group {
    let start = if name.is_empty() { 0 } else { name.len() + 1 };
    let mut children = Vec::new();
    let mut index = tests.start;
    while index < tests.end {
        let path = &all[index].name;
        if let Some(slash) = path[start..].find('/').map(|at| start + at) {
            let count = all[index..].iter().take_while(|test| test.name.starts_with(&path[..=slash])).count();
            children.push(Child::Group(group(&path[..slash], directories, all, index..index + count)));
            index += count;
        } else {
            children.push(Child::Test(index));
            index += 1;
        }
    }
    Group { name: name.to_owned(), rules: directories[name].clone(), children, tests }
}

/// A directory with tests of its own.
struct Place<'a> {
    /// From `data` to the directory itself.
    path: Vec<&'a Group>,
    tests: Vec<usize>,
}

impl Place<'_> {
    /// Whether the later tests of `other` cannot count after a rejected test here.
    fn cuts_off(&self, other: &Self) -> bool {
        let shared = self.path.iter().zip(&other.path).take_while(|(a, b)| a.name == b.name).count();
        self.path[shared - 1].rules.breaks && !self.path[shared..].iter().any(|group| group.may_forgive())
    }
}

fn places<'a>(around: &[&'a Group], group: &'a Group, found: &mut Vec<Place<'a>>) {
    let path = [around, &[group]].concat();
    let own = group.children.iter().filter_map(|child| match child {
        Child::Test(index) => Some(*index),
        Child::Group(_) => None,
    });
    let tests: Vec<_> = own.collect();
    if !tests.is_empty() {
        found.push(Place { path: path.clone(), tests });
    }
    for inner in group.subgroups() {
        places(&path, inner, found);
    }
}

/// Puts the tests into groups with which a job skips those that are known not to count.
pub fn job_groups(grading: &Grading, tests: &mut [Test]) -> Vec<v1::CaseGroup> {
    let mut all = Vec::new();
    places(&[], &grading.root, &mut all);
    let innermost = |place: &Place<'_>| place.path[place.path.len() - 1].name.clone();
    if all.len() > MAX_GROUPS || all.iter().any(|place| innermost(place).len() > MAX_NAME_BYTES) {
        return Vec::new();
    }
    let mut groups = Vec::new();
    for place in &all {
        let name = innermost(place);
        let rules = &place.path[place.path.len() - 1].rules;
        let is_ignored = grading.root.ignores_sample() && place.path[1].name == "sample";
        let points = if is_ignored { 0.0 } else { rules.accept_score.max(0.0) };
        for index in &place.tests {
            tests[*index].case.group.clone_from(&name);
            tests[*index].case.points = (!grading.scale.has_custom_scores).then_some(points);
        }
        // A group is skipped after a rejection in any group that begins before its end and cuts it off.
        let causes =
            all.iter().filter(|other| other.tests.first() < place.tests.last() && other.cuts_off(place));
        let mut depends_on: Vec<_> = causes.map(innermost).filter(|other| *other != name).collect();
        depends_on.drain(..depends_on.len().saturating_sub(MAX_DEPENDENCIES));
        let scoring = if rules.mode(SCORE_MODES) == "min" { GroupScoring::Min } else { GroupScoring::Sum };
        groups.push(v1::CaseGroup {
            name,
            scoring: scoring.into(),
            points: None,
            depends_on,
            stop_on_failure: rules.breaks,
        });
    }
    groups
}
