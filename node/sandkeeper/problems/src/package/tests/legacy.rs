//! The grading of the legacy format. The expected results are those of problemtools.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use sandkeeper_client::v1::{self, CaseStatus};

use super::{TEST, load};
use crate::grading::{Answers, Grade, Stop};
use crate::problem::Problem;

const TESTS: [&str; 7] =
    ["sample/1", "secret/a/1", "secret/a/2", "secret/b/1", "secret/b/2/1", "secret/b/3", "secret/c/1"];

/// `settings` are those of `problem.yaml` and of the directories, by their names.
fn package(settings: &[(&str, &str)]) -> Problem {
    let mut files: Vec<_> =
        TESTS.iter().flat_map(|test| ["in", "ans"].map(|own| (format!("data/{test}.{own}"), ""))).collect();
    files.push(("graders/grader.py".to_owned(), ""));
    for (name, content) in settings {
        let path =
            if *name == "problem" { "problem.yaml".to_owned() } else { format!("data/{name}/testdata.yaml") };
        files.push((path.replace("//", "/"), content));
    }
    load(&[&files.iter().map(|(name, content)| (name.as_str(), *content)).collect::<Vec<_>>()]).unwrap()
}

/// One letter for each test. A digit is an accepted test with that score.
fn result(letters: &str) -> v1::JobResult {
    let case = |letter: char| {
        let status = match letter {
            'W' => CaseStatus::WrongAnswer,
            'T' => CaseStatus::TimeLimit,
            'M' => CaseStatus::MemoryLimit,
            '-' => CaseStatus::Skipped,
            _ => CaseStatus::Accepted,
        };
        v1::CaseResult {
            status: status.into(),
            score: letter.to_digit(10).map(f64::from),
            ..Default::default()
        }
    };
    let cases = letters.chars().filter(|letter| *letter != ' ').map(case).collect();
    v1::JobResult { status: v1::JobStatus::Exited.into(), cases, ..Default::default() }
}

/// The custom grader gives the last verdict, and ten times the last score.
fn grade(problem: &Problem, mut result: v1::JobResult) -> Result<v1::JobResult, String> {
    let mut answers = Answers::new();
    loop {
        match problem.grading.as_ref().unwrap().apply(&mut result, &answers) {
            Ok(()) => return Ok(result),
            Err(Stop::Error(error)) => return Err(error),
            Err(Stop::Questions(questions)) => {
                for question in questions {
                    let last = Grade::parse(question.lines().last().unwrap()).unwrap();
                    answers.insert(question, Ok(Grade { score: last.score * 10.0, ..last }));
                }
            }
        }
    }
}

fn describe(summary: Option<v1::CaseSummary>) -> String {
    let summary = summary.unwrap();
    let scores = [summary.score, summary.max_score].into_iter().flatten().map(|score| format!(" {score}"));
    format!("{:?}{}", summary.verdict(), scores.collect::<Vec<_>>().concat())
}

fn outcome(settings: &[(&str, &str)], letters: &str) -> String {
    grade(&package(settings), result(letters)).map_or_else(|error| error, |result| describe(result.summary))
}

#[test]
fn each_option_of_the_default_grader_has_its_effect() {
    for (rules, letters, expected) in [
        ("", "A AA AAA A", "Accepted 7 7"),
        ("", "A AW AAA A", "WrongAnswer 2 7"),
        ("on_reject: continue", "A WA TAM A", "MemoryLimit 4 7"),
        ("on_reject: continue\ngrader_flags: first_error", "A WA TAM A", "WrongAnswer 4 7"),
        ("on_reject: continue\ngrader_flags: always_accept", "A WA TAM A", "PartiallyAccepted 4 7"),
        ("on_reject: continue\ngrader_flags: accept_if_any_accepted", "W WW WWW A", "PartiallyAccepted 1 7"),
        ("on_reject: continue\ngrader_flags: ignore_sample", "W AA AAA A", "Accepted 6 6"),
        ("grader_flags: ignore_sample", "W AA AAA A", "WrongAnswer 0 6"),
        ("on_reject: continue\nreject_score: -0.5", "A AW AAA A", "WrongAnswer 5.5 7"),
        ("grader_flags: min max\naccept_score: 5", "A AW AAA A", "WrongAnswer 5 5"),
        ("grader_flags: avg", "A AA AW- -", "WrongAnswer 0.875 1"),
        (
            "range: 0 6",
            "A AA AAA A",
            "data/: the score 7 is outside the range from 0 to 6; correct the package",
        ),
    ] {
        assert_eq!(outcome(&[("problem", "type: scoring"), ("", rules)], letters), expected, "{rules}");
    }
}

#[test]
fn problem_yaml_sets_the_objective_and_overrides_directories() {
    let lowest =
        "type: scoring\nvalidation: score\ngrading: {objective: min, on_reject: grade, reject_score: 9}";
    let rules = ("", "grader_flags: always_accept min\nreject_score: 1\nrange: 2 inf");
    assert_eq!(outcome(&[("problem", lowest), rules], "3 W4 555 6"), "PartiallyAccepted 3");
    assert_eq!(outcome(&[("problem", lowest), rules], "3 W4 555 2"), "Accepted 2");
    assert_eq!(outcome(&[("", "on_reject: continue")], "A WA ATA A"), "TimeLimit");
    assert!(package(&[("", "on_reject: break")]).grading.is_none());
}

#[test]
fn an_ignored_sample_does_not_count_although_the_best_score_is_unknown() {
    let settings = [
        ("problem", "type: scoring\nvalidation: score"),
        ("", "on_reject: continue\ngrader_flags: ignore_sample"),
    ];
    assert_eq!(outcome(&settings, "W 11 111 1"), "Accepted 6");
}

#[test]
fn a_drafts_validator_may_score_a_test() {
    let files = [
        ("problem.yaml", "problem_format_version: 2023-07-draft\ntype: scoring"),
        ("data/testdata.yaml", "on_reject: continue"),
        ("output_validator/a.py", ""),
    ];
    let problem = load(&[&TEST, &files]).unwrap();
    assert_eq!(problem.tests[0].case.points, None);
    assert_eq!(describe(grade(&problem, result("5")).unwrap().summary), "Accepted 5");
}

#[test]
fn scored_tests_are_ordered_by_the_names_of_their_answers() {
    let files =
        [("problem.yaml", "type: scoring"), ("data/secret/1-big.in", ""), ("data/secret/1-big.ans", "")];
    assert_eq!(load(&[&TEST, &files]).unwrap().tests[0].name, "secret/1-big");
}

#[test]
fn a_custom_grader_scores_a_subtask() {
    let problem = package(&[
        ("problem", "type: scoring\nvalidation: score"),
        ("", "on_reject: continue\ngrader_flags: ignore_sample\nrange: 0 100"),
        ("secret", "grader_flags: first_error accept_if_any_accepted"),
        ("secret/a", "grading: custom\nrange: 0 30"),
        ("secret/b", "grading: custom\non_reject: break\nrange: 0 60"),
        ("secret/b/2", "grading: default"),
        ("secret/c", "range: 0 10"),
    ]);
    let graded = grade(&problem, result("9 12 1M- 7")).unwrap();
    let groups = graded.groups.iter().map(|group| format!("{} {}", group.name, describe(group.summary)));
    assert_eq!(
        groups.collect::<Vec<_>>(),
        [
            "sample Accepted 9 100",
            "secret/a Accepted 20 30",
            "secret/b MemoryLimit 0 60",
            "secret/c Accepted 7 10"
        ]
    );
    assert_eq!(describe(graded.summary), "PartiallyAccepted 27 100");
}

/// Skips cases as an agent does.
fn run(problem: &Problem, all: &v1::JobResult) -> v1::JobResult {
    let mut result = all.clone();
    let mut failed = BTreeSet::new();
    for (test, case) in problem.tests.iter().zip(&mut result.cases) {
        let group = problem.task.groups.iter().find(|group| group.name == test.case.group).unwrap();
        let mut causes = group.depends_on.iter().chain(group.stop_on_failure.then_some(&group.name));
        if causes.any(|name| failed.contains(name)) {
            case.set_status(CaseStatus::Skipped);
        }
        failed.extend((case.status() != CaseStatus::Accepted).then_some(&group.name));
    }
    result
}

#[test]
fn a_job_skips_no_test_that_counts() {
    let mut random = StdRng::seed_from_u64(1);
    let mut skipped = 0;
    for _ in 0..100 {
        let mut rules = || {
            let flags =
                ["''", "''", "always_accept", "accept_if_any_accepted", "ignore_sample", "first_error avg"];
            format!(
                "grader_flags: {}\non_reject: {}\ngrading: {}",
                flags.choose(&mut random).unwrap(),
                if random.random_bool(0.7) { "break" } else { "continue" },
                if random.random_bool(0.8) { "default" } else { "custom" }
            )
        };
        let owned =
            ["", "sample", "secret", "secret/a", "secret/b", "secret/b/2"].map(|name| (name, rules()));
        let mut settings = vec![("problem", "type: scoring")];
        settings.extend(owned.iter().map(|(name, rules)| (*name, rules.as_str())));
        let problem = package(&settings);
        for _ in 0..20 {
            let letters: String = TESTS
                .map(|_| ['A', 'A', 'A', 'A', 'W', 'T'].choose(&mut random).unwrap())
                .into_iter()
                .collect();
            let all = result(&letters);
            let some = run(&problem, &all);
            skipped += usize::from(some != all);
            let [all, some] = [all, some].map(|result| grade(&problem, result).unwrap());
            let scores =
                |result: &v1::JobResult| result.cases.iter().map(|case| case.score).collect::<Vec<_>>();
            assert_eq!(describe(some.summary), describe(all.summary), "{settings:?} {letters}");
            assert_eq!(scores(&some), scores(&all), "{settings:?} {letters}");
        }
    }
    assert!(skipped > 1000, "{skipped}");
}
