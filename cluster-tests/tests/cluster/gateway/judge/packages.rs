//! `sandkeeper judge --problem`, and scores from flags.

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
            ("problem.yaml", "validation: custom\nvalidator_flags: -i\nlimits: {memory: 64, code: 1}"),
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
        assert!(ended.code == Some(0) && ended.stderr.contains("code is not supported"), "{ended:?}");
        let report: Value = serde_json::from_str(&ended.stdout).unwrap();
        let verdicts: Vec<_> =
            report["solutions"].as_array().unwrap().iter().map(|it| &it["verdict"]).collect();
        assert_eq!(verdicts, ["accepted", "skipped", "time_limit", "wrong_answer"]);
        assert_eq!(report["solutions"][3]["detail"], "secret/1: differs");
        assert!(work.judge("--problem echo cat.sh").await.stdout.ends_with("accepted: 2 of 2 passed\n"));
        work.write("echo/submissions/time_limit_exceeded/loop.sh", "cat");
        let ended = work.judge("--problem echo").await;
        assert!(ended.code == Some(1) && ended.stdout.contains("2 of 3 as expected; 1 skipped"), "{ended:?}");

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
