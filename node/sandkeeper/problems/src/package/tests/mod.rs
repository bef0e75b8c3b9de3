use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use sandkeeper_client::v1::{self, CaseStatus};
use zip::write::SimpleFileOptions;

use super::*;

mod bounds;
mod legacy;

const TEST: [(&str, &str); 2] = [("data/secret/1.in", ""), ("data/secret/1.ans", "")];
const POLYGON: &str = r#"<?xml version="1.0"?><problem><judging input-file="a.in" output-file="stdout">
    <testset name="tests"><time-limit>1500</time-limit><memory-limit>1048576</memory-limit><test-count>2</test-count>
    <input-path-pattern>%02d</input-path-pattern><answer-path-pattern>%02d.a</answer-path-pattern>
    <tests><test group="a" points="10"/><test group="b" points="0"/></tests><groups>
    <group name="b" points="90" points-policy="complete-group"><dependencies><dependency group="a"/></dependencies></group>
    </groups></testset></judging></problem>"#;
const POLYGON_TESTS: [(&str, &str); 4] = [("01", ""), ("01.a", ""), ("02", ""), ("02.a", "")];

/// Reads an archive of the files. A content that begins with `->` makes a link.
fn load(files: &[&[(&str, &str)]]) -> Result<Problem, String> {
    let (file, options) = (tempfile::NamedTempFile::new().unwrap(), SimpleFileOptions::default());
    let mut zip = zip::ZipWriter::new(file.as_file());
    for (name, content) in files.concat() {
        if let Some(target) = content.strip_prefix("->") {
            zip.add_symlink(name, target, options).unwrap();
        } else {
            zip.start_file(name, options.compression_method(zip::CompressionMethod::Stored)).unwrap();
            zip.write_all(content.as_bytes()).unwrap();
        }
    }
    zip.finish().unwrap();
    read(file.path(), tempfile::tempdir().unwrap().path()).map_err(|error| format!("{error:#}"))
}

/// The group, scoring, points and dependencies of each test.
fn scoring(problem: &Problem) -> Vec<String> {
    let describe = |case: &v1::JobCase| {
        let group = problem.task.groups.iter().find(|group| group.name == case.group)?;
        let kind = if group.scoring() == v1::GroupScoring::Sum { "sum" } else { "min" };
        Some(format!(
            "{} {kind} {} [{}]",
            group.name,
            case.points.or(group.points)?,
            group.depends_on.join(" ")
        ))
    };
    problem.tests.iter().filter_map(|test| describe(&test.case)).collect()
}

#[test]
fn a_bad_package_is_refused_with_the_name_of_the_file() {
    for (files, expected) in [
        (&[("../x", "")][..], "../x must be a relative path"),
        (&[("data/sample", "->/etc")], "data/sample is a link to the outside"),
        (&[("problem.yaml", "->/etc/passwd")], "problem.yaml is a link to the outside"),
        (&[("link", "->/nowhere"), ("link/file", "")], "cannot unpack link"),
        (&[("data/secret/loop", "->.")], "loop of links"),
        (&[("data/secret/2.in", "")], "data/secret/2.ans is missing"),
        (&[("data/secret/1.files/a", "")], "1.files: files for a single test are not supported"),
        (&[("problem.yaml", "a: [")], "problem.yaml: line "),
        (&[("problem.yaml", "limits:\n  memory: much")], "problem.yaml: line 2: memory: expected"),
        (&[("problem.yaml", "type: submit-answer")], "`submit-answer` is not supported"),
        (&[("problem.yaml", "validation: custom")], "output_validators is missing"),
        (&[("static_validator/a.py", "")], "static_validator is not supported"),
        (&[("data/secret/2.in.part00", ""), ("data/secret/2.ans", "")], "2.in is split into parts"),
        (&[("data/testdata.yaml", "grading: custom")], "graders is missing or empty"),
        (&[("data/testdata.yaml", "on_reject: stop")], "`stop` is not supported; use one of break, continue"),
        (&[("data/testdata.yaml", "range: 9 0")], "data/testdata.yaml: range must be"),
        (
            &[("problem.yaml", "type: scoring"), ("data/secret/testdata.yaml", "max_score: 5")],
            "data/secret is scored as in the format 2025-09",
        ),
        (
            &[
                ("problem.yaml", "problem_format_version: 2025-09\ntype: scoring"),
                ("data/secret/test_group.yaml", "require_pass: secret/later"),
            ],
            "require_pass must name earlier groups",
        ),
        (
            &[("problem.xml", &POLYGON.replace("</problem>", "<assets><scorer/></assets></problem>"))],
            "<scorer> is not supported",
        ),
        (&[("domjudge-problem.ini", "special_compare='float'")], "special_compare names a program"),
        (&[("problem.xml", POLYGON)], "01 is missing; download the full package"),
        (&[("problem.xml", &POLYGON.replace("%02d<", "../%d<"))], "../1 must be a relative path"),
        (&[("problem.xml", &"<a>".repeat(99))], "problem.xml: line 1: the elements exceed"),
    ] {
        let error = load(&[&TEST, files]).err().unwrap();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn points_rules_and_graders_have_limits() {
    let polygon = |from: &str, to: &str, files: &[(&str, &str)]| {
        load(&[&POLYGON_TESTS, files, &[("problem.xml", &POLYGON.replace(from, to))]]).err()
    };
    assert_eq!(polygon("90", "1e15", &[]), None);
    assert!(polygon("90", "1e308", &[]).unwrap().contains("not a number from 0 to 1e15"));

    let graders = |count: usize| {
        let names: Vec<_> = (0..count).map(|number| format!("grader.x{number}")).collect();
        let element = |name| {
            format!(r#"<file path="{name}" for-types="x"><assets><asset name="solution"/></assets></file>"#)
        };
        let resources = names.iter().map(element).collect::<Vec<_>>().concat();
        let files: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();
        polygon("</problem>", &format!("<files><resources>{resources}</resources></files></problem>"), &files)
    };
    assert_eq!(graders(64), None);
    assert!(graders(65).unwrap().contains("grader.x64 exceeds the limit of 64 languages"));

    let rules = |count: usize| {
        let scopes: Vec<_> = (0..count).map(|number| format!("  g{number}: {{permitted: [AC]}}")).collect();
        let rules = format!("other:\n{}", scopes.join("\n"));
        let files = [
            ("problem.yaml", "problem_format_version: 2025-09"),
            ("submissions/submissions.yaml", &rules),
            ("submissions/other/a.c", ""),
        ];
        load(&[&TEST, &files]).err()
    };
    assert_eq!(rules(1000), None);
    assert!(rules(1001).unwrap().contains("other/a.c exceeds the limit of 1000 rules"));
}

#[test]
fn a_zip_bomb_is_refused_before_anything_is_unpacked() {
    let (file, scratch) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
    let mut zip = zip::ZipWriter::new(File::options().read(true).write(true).open(&file).unwrap());
    zip.start_file("0.in", SimpleFileOptions::default()).unwrap();
    zip.write_all(&vec![0; 1 << 20]).unwrap();
    (1..300).for_each(|number| zip.deep_copy_file("0.in", &format!("{number}.in")).unwrap());
    zip.finish().unwrap();
    let error = format!("{:#}", read(file.path(), scratch.path()).err().unwrap());
    assert!(error.contains("256.in exceeds the limit of 256MiB"), "{error}");
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
}

#[test]
fn settings_are_inherited_and_constants_replaced() {
    let files = [
        (
            "problem.yaml",
            "\u{feff}validator_flags: case_sensitive\r\nconstants: {eps: 1e-4}\r\nlimits: {memory: 64}",
        ),
        ("data/testdata.yaml", "output_validator_flags: float_tolerance {{eps}}"),
        ("domjudge-problem.ini", "name = \"two\nlines\"\ntimelimit='2.5' ; seconds"),
    ];
    let problem = load(&[&TEST, &files]).unwrap();
    assert_eq!(problem.tests[0].case.checker_args, ["case_sensitive", "float_tolerance", "1e-4"]);
    assert_eq!(
        (problem.limits.cpu_time, problem.limits.memory),
        (Some(Duration::from_millis(2500)), Some(64 << 20))
    );
}

#[test]
fn a_tolerance_in_problem_yaml_applies_to_answers_with_fractions() {
    let flags = |answer: &str| {
        let files = [
            ("problem.yaml", "output_validator_flags: float_tolerance 1e-6"),
            ("data/sample/1.in", ""),
            ("data/sample/1.ans", answer),
        ];
        load(&[&TEST, &files]).unwrap().tests[1].case.checker_args.join(" ")
    };
    assert_eq!(flags("Case #1: 0.5"), "float_tolerance 1e-6");
    assert_eq!(flags(&format!("{}1e-7", " ".repeat((1 << 20) - 2))), "float_tolerance 1e-6");
    assert_eq!(flags("Case #1: 1000000006\n..#."), "");
}

#[test]
fn the_newer_formats_give_flat_groups() {
    let tests = [
        ("data/sample/1.in", ""),
        ("data/sample/1.ans", ""),
        ("data/secret/a/more", "->../../sample"),
        ("data/secret/b/more", "->../../sample"),
    ];
    let current = [
        ("problem.yaml", "problem_format_version: 2025-09\ntype: [scoring]"),
        ("data/secret/a/test_group.yaml", "max_score: 30"),
        ("data/secret/b/test_group.yaml", "max_score: 70\nscore_aggregation: sum\nrequire_pass: secret/a"),
    ];
    assert_eq!(
        scoring(&load(&[&tests, &current]).unwrap()),
        ["sample min 0 []", "secret/a min 30 []", "secret/b sum 70 [secret/a]"]
    );
    let polygon = load(&[&POLYGON_TESTS, &[("problem.xml", POLYGON)]]).unwrap();
    assert_eq!(scoring(&polygon), ["a sum 10 []", "b min 90 [a]"]);
    assert_eq!([polygon.task.input_file, polygon.task.output_file], ["a.in", ""]);
}

#[test]
fn directories_tags_and_rules_decide_what_is_expected() {
    use CaseStatus::{Accepted, MemoryLimit, TimeLimit, WrongAnswer};
    let files = [
        ("problem.yaml", "problem_format_version: 2025-09"),
        ("submissions/submissions.yaml", "rejected/*.{c,py}:\n  sample: {permitted: [AC]}"),
        ("submissions/mixed/a.c", "/* @EXPECTED_RESULTS@: CORRECT, TIMELIMIT */"),
        ("submissions/other/a.c", ""),
        ("submissions/rejected/a.c", ""),
        ("submissions/run_time_error/a.c", ""),
        ("submissions/wrong_answer/a.c", ""),
    ];
    let (problem, tests) = (load(&[&TEST, &files]).unwrap(), ["sample/1", "secret/1"].map(String::from));
    for (statuses, expected) in [
        ([Accepted, Accepted], "y-nnn"),
        ([Accepted, WrongAnswer], "n-yny"),
        ([Accepted, MemoryLimit], "n-yyn"),
        ([WrongAnswer, TimeLimit], "n-nnn"),
        ([TimeLimit, WrongAnswer], "y-nnn"),
    ] {
        let cases =
            statuses.map(|status| v1::CaseResult { status: status.into(), ..Default::default() }).into();
        let result = v1::JobResult { status: v1::JobStatus::Exited.into(), cases, ..Default::default() };
        let met = problem.solutions.iter().map(|solution| solution.expected.is_met(&result, &tests));
        let letters: String = met.map(|met| met.map_or('-', |met| if met { 'y' } else { 'n' })).collect();
        assert_eq!(letters, expected, "{statuses:?}");
    }
}

#[test]
fn fuzz_package_settings() {
    let samples = [
        format!("problem.xml|{POLYGON}"),
        "problem.yaml|type: scoring\nlimits: {time_limit: 1.5, memory: 9}\nconstants: {a: {value: 1}}"
            .to_owned(),
        "domjudge-problem.ini|name = \"a\"\ntimelimit = '2'".to_owned(),
    ];
    test_fuzz::fuzz_text!("package settings", samples, |text: &str| {
        let is_known = |name| ["problem.xml", "problem.yaml", "domjudge-problem.ini"].contains(&name);
        let Some(file) = text.split_once('|').filter(|(name, _)| is_known(*name)) else { return false };
        load(&[&TEST, &POLYGON_TESTS, &[file]]).is_ok_and(|problem| {
            assert!(problem.limits.cpu_time != Some(Duration::ZERO) && problem.limits.memory > Some(0));
            true
        })
    });
}

#[test]
fn fuzz_package_groups() {
    let tests = [
        ("problem.yaml", "problem_format_version: 2025-09\ntype: scoring"),
        ("data/sample/1.in", ""),
        ("data/sample/1.ans", ""),
        ("data/secret/a/more", "->../../sample"),
        ("data/secret/b/more", "->../../sample"),
        ("submissions/rejected/a.c", ""),
    ];
    // A sample has the contents of these files, separated by `|`.
    let names = [
        "data/testdata.yaml",
        "data/secret/a/test_group.yaml",
        "data/secret/b/test_group.yaml",
        "submissions/submissions.yaml",
    ];
    let samples = [
        "grader_flags: ignore_sample|grader_flags: min always_accept\naccept_score: 30|on_reject: continue",
        "|max_score: 30|scoring: {score: unbounded, aggregation: sum}\nrequire_pass: [sample, secret/a]",
        "|||rejected/*.{c,py}:\n  score: [1, 2.5]\n  required: [WA]\n  sample: {permitted: [AC]}",
    ];
    test_fuzz::fuzz_text!("package groups", samples, |text: &str| {
        let files: Vec<_> = names.into_iter().zip(text.split('|')).collect();
        let Ok(problem) = load(&[&tests, &files]) else { return false };
        let is_valid = |points: f64| points.is_finite() && points >= 0.0;
        let mut earlier: Vec<&String> = Vec::new();
        for group in &problem.task.groups {
            assert!(!earlier.contains(&&group.name) && group.points.is_none_or(is_valid), "{text:?}");
            let is_other =
                |name: &String| *name != group.name && problem.task.groups.iter().any(|it| it.name == *name);
            assert!(group.depends_on.iter().all(is_other), "{text:?}");
            earlier.push(&group.name);
        }
        for test in &problem.tests {
            assert!(earlier.is_empty() || earlier.contains(&&test.case.group), "{text:?}");
            assert!(test.case.points.is_none_or(is_valid), "{text:?}");
        }
        true
    });
}
