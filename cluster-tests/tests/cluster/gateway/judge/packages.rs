//! `sandkeeper judge --problem`, and scores from flags.

use std::os::unix::fs::symlink;

use serde_json::{Value, json};
use test_networks::alone;

use super::cli::workspace;

const POLYGON: &str = r#"<problem><judging input-file="in.txt" output-file="out.txt"><testset name="tests">
    <time-limit>9000</time-limit><memory-limit>67108864</memory-limit><test-count>1</test-count>
    <input-path-pattern>%d.in</input-path-pattern><answer-path-pattern>%d.ans</answer-path-pattern>
    <tests><test points="10"/></tests></testset></judging><assets><checker><source path="check.sh"/></checker>
    <solutions><solution tag="main"><source path="main.sh"/></solution></solutions></assets></problem>"#;

#[test]
#[ignore = "needs root, crun and busybox"]
fn a_packages_solutions_get_their_expected_verdicts() {
    alone(async || {
        let work = workspace().await;
        for (name, content) in [
            (
                "problem.yaml",
                "validation: custom\nvalidator_flags: -i\nlimits: {memory: 64, code: 1, speed: 2}",
            ),
            ("data/sample/1.in", "a"),
            ("data/sample/1.ans", "A"),
            ("data/secret/1.in", "b"),
            ("data/secret/1.ans", "B"),
            ("output_validators/own/build", "cp check run"),
            (
                "output_validators/own/check",
                "grep $4 -f $2 && exit 42; echo differs >$3judgemessage.txt; exit 43",
            ),
            ("include/default/library", "cat"),
            ("submissions/accepted/parts/main.sh", ". ./a.sh"),
            ("submissions/accepted/parts/a.sh", ". ./library"),
            ("submissions/accepted/unknown.hs", ""),
            ("submissions/time_limit_exceeded/loop.sh", "grep a || while :; do :; done"),
            ("submissions/wrong_answer/a.sh", "echo a"),
        ] {
            work.write(&format!("echo/{name}"), content);
        }
        let ended = work.judge("--problem echo -o json").await;
        assert!(ended.code == Some(0) && ended.stderr.contains("speed is not supported"), "{ended:?}");
        let report: Value = serde_json::from_str(&ended.stdout).unwrap();
        let verdicts: Vec<_> =
            report["solutions"].as_array().unwrap().iter().map(|it| &it["verdict"]).collect();
        assert_eq!(verdicts, ["accepted", "skipped", "time_limit", "wrong_answer"]);
        assert_eq!(report["solutions"][3]["detail"], "secret/1: differs");
        assert!(work.judge("--problem echo cat.sh").await.stdout.ends_with("accepted: 2 of 2 passed\n"));
        work.write("echo/submissions/time_limit_exceeded/loop.sh", "cat");
        let ended = work.judge("--problem echo").await;
        assert!(ended.code == Some(1) && ended.stdout.contains("2 of 3 as expected; 1 skipped"), "{ended:?}");
        work.write("long.sh", "#".repeat(1025));
        let ended = work.judge("--problem echo long.sh").await;
        assert!(ended.stderr.contains("long.sh exceeds the package's limit of 1KiB"), "{ended:?}");

        let flags = "--tests echo/data --ignore-case --group sample=30 --group secret=70";
        let report =
            work.expect(&format!("echo/submissions/wrong_answer/a.sh {flags}"), "wrong_answer").await;
        assert_eq!(report["job"]["result"]["summary"]["score"], json!(30.0));

        work.write("one/problem.xml", POLYGON);
        work.write("one/check.sh", "cmp $1 $2");
        work.write("one/main.sh", "cat in.txt >out.txt");
        let ended = work.judge("--problem one").await;
        assert!(ended.code == Some(0) && ended.stdout.contains("10 of 10"), "{ended:?}");
    });
}

/// The layout of an olympiad: the validator scores each test, a grader rescales each subtask, and a driver calls the solution.
const OLYMPIAD: [(&str, &str); 14] = [
    ("problem.yaml", "type: scoring\nvalidation: custom score\nlimits: {memory: 64, validation_memory: 64}"),
    ("data/testdata.yaml", "on_reject: continue\ngrader_flags: ignore_sample\nrange: 0 100"),
    ("data/sample/testdata.yaml", "range: 0 1000\ngrader_flags: first_error"),
    ("data/secret/testdata.yaml", "grader_flags: first_error accept_if_any_accepted"),
    ("data/secret/a/testdata.yaml", "grading: custom\ngrader_flags: 30 *\nrange: 0 30"),
    ("data/secret/b/testdata.yaml", "grading: custom\ngrader_flags: 70 *\nrange: 0 70"),
    ("data/secret/a/all/testdata.yaml", INNER_GROUP),
    ("data/secret/b/all/testdata.yaml", INNER_GROUP),
    ("graders/grader.sh", r#"read verdict score; [ "$2" = '*' ] && echo $verdict $((score * $1 / 1000))"#),
    (
        "output_validators/own.sh",
        "read score; [ $score ] || exit 43; [ $score = none ] || echo $score >$3score.txt; exit 42",
    ),
    ("include/ash/driver/main.sh", "read test; . ./*.sh; cat /proc/sys/kernel/random/uuid >&2; solve"),
    ("submissions/accepted/a.sh", "solve() { echo 1000; }"),
    ("submissions/partially_accepted/b.sh", "solve() { [ $test = first ] || echo 500; }"),
    ("submissions/wrong_answer/c.sh", "solve() { :; }"),
];
const INNER_GROUP: &str = "grading: default\ngrader_flags: min\non_reject: break\nrange: 0 1000";

#[test]
#[ignore = "needs root, crun and busybox"]
fn an_olympiad_is_scored_by_its_grader_and_runs_a_linked_test_once() {
    alone(async || {
        let work = workspace().await;
        for (name, content) in OLYMPIAD {
            work.write(&format!("p/{name}"), content);
        }
        for (name, input) in
            [("sample/1", "sample"), ("secret/a/all/1", "first"), ("secret/a/all/2", "second")]
        {
            work.write(&format!("p/data/{name}.in"), input);
            work.write(&format!("p/data/{name}.ans"), "");
        }
        for name in ["2.in", "2.ans"] {
            symlink(format!("../../a/all/{name}"), work.path(&format!("p/data/secret/b/all/{name}")))
                .unwrap();
        }
        let ended = work.judge("--problem p -o json").await;
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let report: Value = serde_json::from_str(&ended.stdout).unwrap();
        let solutions = report["solutions"].as_array().unwrap();
        let outcome = |it: &Value| json!([it["verdict"], it["job"]["result"]["summary"]["score"]]);
        assert_eq!(
            json!(solutions.iter().map(outcome).collect::<Vec<_>>()),
            json!([["accepted", 100.0], ["partially_accepted", 35.0], ["wrong_answer", 0.0]])
        );
        let cases = |index: usize| &solutions[index]["job"]["result"]["cases"];
        assert_eq!(cases(0)[2]["stderr"], cases(0)[3]["stderr"]);
        assert_ne!(cases(0)[1]["stderr"], cases(0)[2]["stderr"]);
        // The first subtask ends before the linked test, and the second still runs it.
        assert_eq!(cases(1)[2]["status"], "CASE_STATUS_SKIPPED");

        work.write("none.sh", "solve() { echo none; }");
        work.write("high.sh", "solve() { echo 1001; }");
        work.write("p/graders/grader.sh", "echo AC");
        for (solution, error) in [
            ("none.sh", "accepted the output without writing score.txt"),
            ("high.sh", "data/sample: the score 1001 is outside the range from 0 to 1000"),
            ("p/submissions/accepted/a.sh", "data/secret/a: the grader must print a verdict and a score"),
        ] {
            let ended = work.judge(&format!("--problem p --cpu-time-limit 9s {solution}")).await;
            assert!(ended.code == Some(1) && ended.stderr.contains(error), "{ended:?}");
            assert!(!ended.stdout.contains(", score"), "{ended:?}");
        }
    });
}

/// The shell stands in for PyPy.
#[test]
#[ignore = "needs root, crun and busybox"]
fn a_packages_python_runs_with_pypy_if_the_image_has_it() {
    alone(async || {
        let work = workspace().await;
        let languages = std::fs::read_to_string(work.path("languages.toml")).unwrap();
        work.write("languages.toml", format!("{languages}\n[pypy]\nsource_file = 'a'\nrun = ['sh', 'a']"));
        work.write("p/problem.yaml", "limits: {memory: 64}");
        work.write("p/data/secret/1.in", "1");
        work.write("p/data/secret/1.ans", "1");
        work.write("p/submissions/accepted/a.py3", "cat");
        let ended = work.judge("--problem p").await;
        assert!(ended.code == Some(0) && ended.stdout.contains("1 of 1 as expected"), "{ended:?}");

        // The image has neither PyPy nor CPython.
        work.write("languages.toml", languages);
        work.write("p/submissions/accepted/b.sh", "cat");
        let ended = work.judge("--problem p").await;
        for expected in ["PyPy, which does not run in this image", "python3", "because accepted/b.sh takes"] {
            assert!(ended.stderr.contains(expected), "{ended:?}");
        }
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn links_do_not_count_as_tests_and_a_legacy_package_ignores_standard_error() {
    alone(async || {
        let work = workspace().await;
        work.write("p/problem.yaml", "limits: {memory: 64, time_limit: 30, output: 1}");
        work.write("p/submissions/accepted/a.sh", "head -c 2000000 /dev/zero >&2; cat");
        work.write("p/submissions/wrong_answer/b.sh", "grep -vx 2 || echo wrong");
        for file in ["1.in", "1.ans", "2.in", "2.ans"] {
            work.write(&format!("p/data/sample/{file}"), &file[..1]);
        }
        std::fs::create_dir(work.path("p/data/secret")).unwrap();
        for (number, extension) in (0..4998).flat_map(|number| [(number, "in"), (number, "ans")]) {
            let link = work.path(&format!("p/data/secret/{number}.{extension}"));
            symlink(format!("../sample/{}.{extension}", 1 + number % 2), link).unwrap();
        }
        let ended = work.judge("--problem p").await;
        assert!(ended.code == Some(0) && ended.stdout.contains("2 of 2 as expected"), "{ended:?}");
        let ended = work.judge("--problem p p/submissions/wrong_answer/b.sh").await;
        assert!(ended.stdout.contains("2500 of 5000"), "{ended:?}");

        work.write(
            "p/problem.yaml",
            "problem_format_version: 2025-09\nlimits: {memory: 64, time_limit: 30, output: 1}",
        );
        let ended = work.judge("--problem p p/submissions/accepted/a.sh").await;
        assert!(ended.stdout.contains("output_limit"), "{ended:?}");
        work.write("p/data/secret/more.in", "");
        work.write("p/data/secret/more.ans", "");
        assert!(work.judge("--problem p").await.stderr.contains("exceeds the limit of 5000 tests"));
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn a_rule_for_one_group_bounds_the_time_limit() {
    alone(async || {
        let work = workspace().await;
        // It takes 1.5 s of CPU time for the small test, and never ends on the large one.
        let slow =
            "read n; while [ $n = 3 ] || { [ $n = 2 ] && [ $(cut -d' ' -f14 /proc/$$/stat) -lt 150 ]; }; do
            i=0; while [ $((i += 1)) -lt 5000 ]; do :; done; done; echo $n";
        for (name, content) in [
            ("problem.yaml", "problem_format_version: 2025-09\nlimits: {memory: 64}"),
            ("submissions/accepted/a.sh", "cat"),
            ("submissions/rejected/slow.sh", slow),
            ("submissions/submissions.yaml", "rejected/slow.sh: {secret/small: {permitted: [AC]}}"),
        ] {
            work.write(&format!("p/{name}"), content);
        }
        for (number, test) in (1..).zip(["sample", "secret/small", "secret/large"]) {
            work.write(&format!("p/data/{test}/1.in"), format!("{number}\n"));
            work.write(&format!("p/data/{test}/1.ans"), format!("{number}\n"));
        }
        let ended = work.judge("--problem p").await;
        assert!(
            ended.code == Some(0) && ended.stderr.contains("because rejected/slow.sh takes"),
            "{ended:?}"
        );
    });
}
