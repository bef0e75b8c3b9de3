//! `sandkeeper judge`, with busybox's shell as the language.

use cluster_tests::{Process, eventually};
use nix::sys::signal::Signal;
use sandkeeper_client::v1;
use serde_json::json;
use test_networks::alone;

use super::workspace::Workspace;
use crate::builds::harness::{BASE, options, start};

pub(super) async fn workspace() -> Workspace {
    let flags = format!("--image {BASE} --languages-file languages.toml --time-limit 4m");
    let work = Workspace { cluster: start(options(1, 1)).await, flags };
    work.write("languages.toml", "[ash]\nextensions = ['sh']\nsource_file = 'a'\nrun = ['sh', 'a']");
    work.write("cat.sh", "cat");
    work.write("one/1.in", "1.0\n");
    work.write("one/1.ans", "1.001\n");
    work
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn tests_are_found_in_the_usual_layouts_and_encodings() {
    alone(async || {
        let work = workspace().await;
        let layouts = [
            ("a/2.in", "a/2.out"),
            ("a/10.IN", "a/10.OUT"),
            ("b/01", "b/01.a"),
            ("c/input9.txt", "c/output9.txt"),
            ("c/input10.txt", "c/output10.txt"),
            ("d/input/input00.txt", "d/output/output00.txt"),
            ("e/in/2.large.txt", "e/out/2.large.txt"),
            ("e/in/x.txt", "e/out/x.txt"),
            ("f/sum.in.1a", "f/sum.out.1a"),
            ("g/1/input.txt", "g/1/answer.txt"),
            ("sample/1.in", "sample/1.ans"),
            ("secret/g1/big-input.in", "secret/g1/big-input.ans"),
            ("secret/g1/big-output.in", "secret/g1/big-output.ans"),
        ];
        for (input, answer) in layouts {
            // Together they exceed what is sent inline.
            work.write(&format!("all/{input}"), input.repeat(3000));
            work.write(&format!("all/{answer}"), input.repeat(3000));
        }
        for other in ["README", "sample/1.desc", "sample/1.out", "a/._2.in", "invalid_input/1.in", "input.py"]
        {
            work.write(&format!("all/{other}"), "other");
        }
        std::os::unix::fs::symlink("..", work.path("all/a/loop")).unwrap();
        let report = work.expect("cat.sh --tests all", "accepted").await;
        assert_eq!(report["tests"], json!(layouts.map(|(input, _)| input)));
        for name in ["1.in", "1.ans", "1.desc", "2.q", "2.r", "3.ans", ".old/4.in", "valid_output/5.in"] {
            work.write(&format!("odd/{name}"), "");
        }
        let ended = work.judge("cat.sh --tests odd").await;
        assert!(ended.stderr.contains("ignored: .old, 2.q, 2.r, 3.ans, valid_output\n"), "{ended:?}");

        // The last CRLF straddles two reads.
        let long = "a".repeat(65_535) + "\r\n";
        let encoded: [(&[u8], &str); 4] = [
            (b"\xef\xbb\xbfa\r\n", "2"),
            (b"\xff\xfea\0\r\0\n\0", "2"),
            (b"\0\r\n", "3"),
            (long.as_bytes(), "65536"),
        ];
        for (index, (input, size)) in encoded.into_iter().enumerate() {
            work.write(&format!("windows/{index}.in"), input);
            work.write(&format!("windows/{index}.ans"), format!("\u{feff}{size}\r\n"));
        }
        work.write("size.sh", "wc -c\r\n");
        work.expect("size.sh --tests windows --comparison exact", "accepted").await;
        work.expect("size.sh --tests windows --binary", "wrong_answer").await;

        work.write("all/a/3.in", "");
        work.judge("cat.sh --tests all").await.failed_saying(&["a/3.in has no answer"]);
        work.write("one/1.inp", "");
        work.judge("cat.sh --tests one").await.failed_saying(&["1.inp", "the same test"]);
        (0..=1000).for_each(|n| work.write(&format!("many/{n}"), ""));
        work.judge("cat.sh --tests many --checker cat.sh").await.failed_saying(&["limit of 1000"]);
    });
}

#[test]
#[ignore = "needs root, crun and busybox"]
fn failures_are_reported_safely_and_ctrl_c_deletes_the_job() {
    alone(async || {
        let mut work = workspace().await;
        work.expect("cat.sh --tests one --tolerance 1e-2", "accepted").await;
        work.expect("cat.sh --tests one --tolerance 1e-6", "wrong_answer").await;
        work.write("escape.sh", r"printf '\033[2J\302\233\r' >&2; exit $(($# > 0))");
        let ended = work.judge("escape.sh --tests one --checker escape.sh").await;
        assert!(ended.stdout.ends_with("wrong_answer: 0 of 1 passed\n"), "{ended:?}");
        for text in [ended.stdout, ended.stderr] {
            assert!(text.contains("[2J") && !text.contains(['\x1b', '\u{9b}', '\r']), "{text:?}");
        }
        work.write("broken.sh", "echo no jury >&2; exit 3");
        work.judge("cat.sh --tests one --checker broken.sh").await.failed_saying(&["checker", "no jury"]);

        work.write("sleep.sh", "sleep 600");
        let mut judge = Process::start(work.command("sleep.sh --tests one"), &work.path("log"));
        let client = work.cluster.client().clone();
        let running = async || client.job_queue(v1::GetJobQueueRequest::default()).await.unwrap().running;
        eventually("the job runs", || async {
            if running().await == 1 { Ok(()) } else { Err("none runs".to_owned()) }
        })
        .await;
        judge.signal(Signal::SIGINT);
        assert_eq!(judge.wait(), Some(130));
        assert_eq!(running().await, 0);

        work.flags.clear();
        work.judge("cat.sh --tests one").await.failed_saying(&["sandkeeper template install judge"]);
        work.judge("cat.sh --tests one --language cobol").await.failed_saying(&["bash, c, cpp"]);
    });
}
