//! Reads the problem that `--tests` and the flags for checking and scoring describe. This blocks.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use sandkeeper_client::v1;
use sandkeeper_problems::layout;
use sandkeeper_problems::problem::{Jury, Problem, Test};
use sandkeeper_templates::languages::Languages;

use super::args::{JudgeArgs, Scores};
use super::language::read_with_headers;

pub fn read(args: &JudgeArgs, languages: &Languages) -> Result<Problem> {
    let checking = &args.checking;
    let directory = args.tests.clone().unwrap_or_default();
    let style = checking.checker_style.map_or_default(v1::CheckerStyle::from).into();
    let jury = |path: &PathBuf| {
        let program = v1::JobProgram { style, ..Default::default() };
        read_with_headers(path, languages).map(|source| Jury { source, program })
    };
    let checker = checking.checker.as_ref().map(jury).transpose()?;
    let interactor = checking.interactor.as_ref().map(jury).transpose()?;
    let has_jury = checker.is_some() || interactor.is_some();
    ensure!(has_jury || checking.checker_style.is_none(), "--checker-style needs --checker or --interactor");
    let test = |pair: layout::Pair| Test {
        name: pair.input.display().to_string(),
        input: directory.join(pair.input),
        answer: pair.answer.map(|answer| directory.join(answer)),
        case: v1::JobCase::default(),
    };
    let mut tests: Vec<_> = layout::find(&directory, !has_jury)?.into_iter().map(test).collect();
    let task = v1::JobTask {
        comparison: checking.comparison.map_or_default(v1::Comparison::from).into(),
        tolerance: checking.tolerance,
        ignore_case: checking.ignore_case,
        input_file: checking.input_file.clone().unwrap_or_default(),
        output_file: checking.output_file.clone().unwrap_or_default(),
        groups: assign_groups(&args.scoring, &mut tests)?,
        ..Default::default()
    };
    Ok(Problem { tests, task, checker, interactor, ..Problem::default() })
}

/// A test belongs to the group with the longest prefix of its name. A prefix does not end within a number.
fn assign_groups(scoring: &Scores, tests: &mut [Test]) -> Result<Vec<v1::CaseGroup>> {
    for Test { name, case, .. } in &mut *tests {
        let fits = |prefix: &&String| {
            let splits_number =
                |rest: &str| prefix.ends_with(char::is_numeric) && rest.starts_with(char::is_numeric);
            name.strip_prefix(*prefix).is_some_and(|rest| !splits_number(rest))
        };
        match scoring.group.iter().map(|(prefix, _)| prefix).filter(fits).max_by_key(|prefix| prefix.len()) {
            Some(prefix) => case.group.clone_from(prefix),
            None => case.points = scoring.points.or((!scoring.group.is_empty()).then_some(0.0)),
        }
    }
    let group = |(name, points): &(String, f64)| {
        let is_used = tests.iter().any(|test| test.case.group == *name);
        ensure!(is_used, "--group {name} has no test; their names look like {}", tests[0].name);
        let scoring = scoring.group_scoring.map_or_default(v1::GroupScoring::from).into();
        Ok(v1::CaseGroup { name: name.clone(), scoring, points: Some(*points), ..Default::default() })
    };
    scoring.group.iter().map(group).collect()
}
