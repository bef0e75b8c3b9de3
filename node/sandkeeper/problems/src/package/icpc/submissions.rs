//! Reads the solutions in `submissions`, and what is expected of each.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use regex::bytes::Regex;
use sandkeeper_cli_base::parse::ParseError;

use super::contents::{Contents, language};
use super::settings::{Settings, number};
use crate::expectation::{COMPILE, CRASH, Expectation, MEMORY, OUTPUT, PASSED, Rule, TIME, Verdicts, WRONG};
use crate::package::warnings::warning;
use crate::problem::Solution;
use crate::source::Source;
use crate::tree::{MAX_SOURCE_BYTES, base_name, parent};

const RULES_FILE: &str = "submissions/submissions.yaml";
/// DOMjudge's list of the verdicts that a solution may get.
const EXPECTED_RESULTS_TAG: &str = "@EXPECTED_RESULTS@:";
/// The format has no verdicts for the limits on memory and output.
const ERROR: Verdicts = CRASH | MEMORY | OUTPUT;
const ANY: Verdicts = !COMPILE;
const MAX_SOLUTIONS: usize = 1000;
/// The most rules of one solution.
const MAX_RULES: usize = 1000;
/// Each pattern becomes a regular expression.
const MAX_PATTERNS: usize = 2500;
const MAX_PATTERN_BYTES: usize = 128 << 10;
/// Scores in the rules are rounded.
const TOLERANCE: f64 = 1e-6;

pub fn read(contents: &Contents<'_>, is_lazy: bool) -> Result<Vec<Solution>> {
    let tree = contents.tree;
    let mut solutions = Vec::new();
    // DOMjudge exports entry points in this file.
    let mut exported = contents.settings("submissions.json")?;
    for directory in tree.children("submissions")?.into_iter().filter(|name| name != RULES_FILE) {
        let is_directory = tree.is_directory(&directory);
        for path in if is_directory { tree.children(&directory)? } else { vec![directory] } {
            ensure!(solutions.len() < MAX_SOLUTIONS, "{path} exceeds the limit of {MAX_SOLUTIONS} solutions");
            if tree.resolve(&path)?.metadata()?.len() > MAX_SOURCE_BYTES {
                warning(&format!(
                    "{path} exceeds the limit of {} MiB, and is not judged",
                    MAX_SOURCE_BYTES >> 20
                ));
                continue;
            }
            let source = Source {
                name: path["submissions/".len()..].to_owned(),
                main_file: exported.mapping(&format!("{path}/"))?.text("entry_point")?,
                prefers_pypy: true,
                ..contents.program(&path)?
            };
            solutions.push(Solution { expected: expectation(&source, is_lazy), source });
        }
    }
    let mut patterns = contents.settings(RULES_FILE)?;
    let mut entries = Vec::new();
    let mut lengths = Vec::new();
    for pattern in patterns.keys() {
        let entry = patterns.mapping(&pattern)?;
        lengths.push(pattern.len());
        lengths.extend(entry.keys().iter().filter(|key| is_scope(&entry, key)).map(|key| key.len()));
        entries.push((pattern, entry));
    }
    ensure!(
        lengths.len() <= MAX_PATTERNS && lengths.iter().sum::<usize>() <= MAX_PATTERN_BYTES,
        "{RULES_FILE} exceeds the limit of {MAX_PATTERNS} patterns with {} KiB in all",
        MAX_PATTERN_BYTES >> 10
    );
    for (pattern, entry) in entries {
        apply(&pattern, entry, &mut solutions)?;
    }
    Ok(solutions)
}

fn expectation(source: &Source, is_lazy: bool) -> Expectation {
    let directory = base_name(parent(&source.name));
    let (also, required) = match directory {
        "accepted" => (0, PASSED),
        "wrong_answer" => (0, WRONG),
        "time_limit_exceeded" => (if is_lazy { WRONG } else { 0 }, TIME),
        "run_time_error" => (if is_lazy { ANY } else { 0 }, ERROR),
        _ => match (tagged(source), directory) {
            (Some(expected), _) => return expected,
            (_, "partially_accepted") => (0, ANY),
            (_, "rejected") => (0, ANY & !PASSED),
            (_, "brute_force") => (0, TIME | ERROR),
            _ => return domjudge_expectation(directory),
        },
    };
    Expectation {
        is_lazy,
        is_partial: directory == "partially_accepted",
        sets_time: is_lazy.then_some(directory == "accepted"),
        ..Expectation::new(directory, Some(Rule::new(PASSED | also | required, required)))
    }
}

fn tagged(source: &Source) -> Option<Expectation> {
    source.files.iter().find_map(|file| {
        let text = String::from_utf8_lossy(&file.content);
        let list = text.split_once(EXPECTED_RESULTS_TAG)?.1.lines().next()?;
        Some(domjudge_expectation(list.trim_end_matches(['*', '/', ' ']).trim()))
    })
}

/// `list` has DOMjudge's names of verdicts. With any other word, nothing is expected.
fn domjudge_expectation(list: &str) -> Expectation {
    let label = format!("{:.100}", list.to_lowercase());
    let verdicts = label.split(',').try_fold(0, |all, name| {
        let verdicts = match name.trim().replace('_', "-").as_str() {
            "correct" | "accepted" => PASSED,
            "wrong-answer" | "no-output" => WRONG,
            "timelimit" | "time-limit-exceeded" => TIME,
            "run-error" | "run-time-error" => ERROR,
            "output-limit" => OUTPUT,
            "compiler-error" => COMPILE,
            _ => return None,
        };
        Some(all | verdicts)
    });
    Expectation {
        is_lazy: true,
        sets_time: Some(false),
        ..Expectation::new(&label, verdicts.map(|all| Rule::new(all, all)))
    }
}

/// Whether a key of an entry is a pattern of tests.
fn is_scope(entry: &Settings, key: &str) -> bool {
    entry.is_mapping(key) && key != "authors"
}

/// Applies one entry of `submissions.yaml` to the solutions that it matches.
fn apply(pattern: &str, mut entry: Settings, solutions: &mut [Solution]) -> Result<()> {
    let code = entry.text("language")?;
    let main_file = entry.text("entrypoint")?;
    let sets_time = read_sets_time(&mut entry)?;
    let own = Demands::read(&mut entry)?;
    let mut scoped = Vec::new();
    for key in entry.keys() {
        if is_scope(&entry, &key) {
            let mut part = entry.mapping(&key)?;
            scoped.push(Rule {
                scope: Some(Arc::new(glob(&key)?)),
                sets_time: read_sets_time(&mut part)?,
                ..Demands::read(&mut part)?.over(Rule::new(ANY, ANY))
            });
            part.finish("");
        }
    }
    entry.finish("authors model_solution");
    let matcher = glob(pattern)?;
    let mut matched =
        solutions.iter_mut().filter(|own| matcher.is_match(own.source.name.as_bytes())).peekable();
    if matched.peek().is_none() {
        warning(&format!("{RULES_FILE}: {pattern} matches no solution"));
    }
    for Solution { source, expected } in matched {
        source.language = code.as_deref().map(language).or(source.language.take());
        source.main_file = main_file.clone().or(source.main_file.take());
        expected.sets_time = sets_time.or(expected.sets_time);
        // The name of a directory replaces its default rule. Other patterns add theirs.
        match expected
            .rules
            .first_mut()
            .filter(|rule| rule.scope.is_none() && pattern == parent(&source.name))
        {
            Some(default) => *default = own.over(default.clone()),
            None if own == Demands::default() => {}
            None => expected.rules.push(own.over(Rule::new(ANY, ANY))),
        }
        expected.rules.extend(scoped.iter().cloned());
        ensure!(
            expected.rules.len() <= MAX_RULES,
            "{RULES_FILE}: {} exceeds the limit of {MAX_RULES} rules",
            source.name
        );
    }
    Ok(())
}

fn read_sets_time(entry: &mut Settings) -> Result<Option<bool>> {
    Ok(match entry.text("use_for_time_limit")?.as_deref() {
        Some("lower") => Some(true),
        Some("false" | "upper") => Some(false),
        _ => None,
    })
}

#[derive(Default, PartialEq)]
struct Demands {
    permitted: Option<Verdicts>,
    required: Option<Verdicts>,
    score: Vec<f64>,
}

impl Demands {
    fn read(settings: &mut Settings) -> Result<Self> {
        let verdict = |name: &str| match name {
            "AC" => Ok(PASSED),
            "WA" => Ok(WRONG),
            "TLE" => Ok(TIME),
            "RTE" => Ok(ERROR),
            _ => Err(ParseError::from(format!("expected AC, WA, TLE or RTE, found `{name}`"))),
        };
        let union = |list: Vec<Verdicts>| list.into_iter().fold(0, |all, one| all | one);
        Ok(Self {
            permitted: settings.list("permitted", verdict)?.map(union),
            required: settings.list("required", verdict)?.map(union),
            score: settings.list("score", number)?.unwrap_or_default(),
        })
    }

    fn over(&self, rule: Rule) -> Rule {
        let range =
            self.score.first().zip(self.score.last()).map(|(low, high)| low - TOLERANCE..=high + TOLERANCE);
        Rule {
            permitted: self.permitted.unwrap_or(rule.permitted),
            required: self.required.unwrap_or(rule.required),
            score: range.or(rule.score),
            ..rule
        }
    }
}

/// Matches the paths that a pattern with `*` and `{a,b}` names, and those below them.
fn glob(pattern: &str) -> Result<Regex> {
    let body = regex::escape(pattern.trim_end_matches('/')).replace(r"\*", "[^/]*");
    let mut depth = 0;
    let parts = body.chars().map(|character| {
        depth += i32::from(character == '{') - i32::from(character == '}');
        if character == ',' && depth > 0 { '|' } else { character }
    });
    let body = parts.collect::<String>().replace(r"\{", "(").replace(r"\}", ")");
    Regex::new(&format!("(?-u)^({body})(/|$)"))
        .ok()
        .with_context(|| format!("{RULES_FILE}: {pattern} is not a valid pattern"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_comma_separates_alternatives_only_in_braces() {
        let glob = super::glob("a,b/{c,d}").unwrap();
        assert!(glob.is_match(b"a,b/d") && !glob.is_match(b"a") && !glob.is_match(b"b/c"));
    }
}
