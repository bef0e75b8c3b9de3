//! A contest through `sandkeeper judge`, with the template `judge`.
//!
//! Each input names a problem and a number. The solutions in `programs` show their `BEHAVIOR` when the number is 2.

use std::fs;

use test_networks::alone;

use super::workspace::Workspace;
use crate::builds::harness::start;
use crate::builds::upstream::DefaultBase;

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/gateway/judge/programs");
const HELLO: [(&str, &str); 8] = [
    ("sh", "words=(hello)\necho ${words[0]}"),
    (
        "c",
        "#include <math.h>\n#include <stdio.h>\nint main(int n, char **v) { puts(\"hello\"); return log(n); }",
    ),
    ("cpp", "#include <iostream>\nint main() { std::cout << \"hello\"; }"),
    ("go", "package main\nimport \"fmt\"\nfunc main() { fmt.Println(\"hello\") }"),
    ("java", "class Any { public static void main(String... a) { System.out.println(\"hello\"); } }"),
    ("js", "console.log('hello')"),
    ("py", "print('hello')"),
    ("rs", "fn main() { println!(\"hello\"); }"),
];

#[test]
#[ignore = "needs root, crun, nft, iproute2, busybox, docker-registry, skopeo, jq and debootstrap"]
fn the_installed_template_judges_a_contest() {
    let base = DefaultBase::download();
    alone(async move || {
        let upstream = base.serve().await;
        let cluster = start(upstream.options()).await;
        upstream.install(&cluster, "judge", &["--build-arg=EXTRA_PACKAGES=ruby"]);
        let work = Workspace { cluster, flags: "--stop-on-failure".to_owned() };
        let privileges = "id -un; command -v sudo; find /usr -type f -perm /6000; sed 1d /proc/net/route";
        assert_eq!(work.cluster.cli(&format!("run --template judge -- {privileges}")).await, "judge\n");
        work.cluster.cli("template update judge --warm-min 1").await;
        every_language_runs(&work).await;
        old_code_and_several_files_compile(&work).await;
        a_package_gets_the_standard_of_its_judge(&work).await;
        habits_get_their_verdicts(&work).await;
        a_language_can_be_added(&work).await;
        compile_errors_are_shown(&work).await;
        runtimes_follow_the_memory_limit(&work).await;
        pypy_runs_on_request(&work).await;
        an_input_may_have_100_mib(&work).await;
        three_problems_get_all_verdicts(&work).await;
    });
}

/// Writes a solution, and returns its name.
fn solution(work: &Workspace, extension: &str, behavior: &str) -> String {
    let source = fs::read_to_string(format!("{PROGRAMS}/solution.{extension}")).unwrap();
    let name = format!("{behavior}.{extension}");
    work.write(&name, source.replace("BEHAVIOR", behavior));
    name
}

async fn a_package_gets_the_standard_of_its_judge(work: &Workspace) {
    let program = "#include <cstdio>\n#include <string>\nint main() { printf(\"%d\", std::string(\"ab\").contains('b')); }";
    work.write("new/problem.yaml", "limits: {memory: 256, time_limit: 10}");
    work.write("new/data/secret/1.in", "");
    work.write("new/data/secret/1.ans", "1");
    work.write("new.cpp", program);
    let ended = work.judge("--problem new new.cpp").await;
    assert_eq!(ended.code, Some(0), "{ended:?}");
}

async fn old_code_and_several_files_compile(work: &Workspace) {
    let files = [
        ("c/a.c", "int shared; main() { hello(); }"),
        ("c/b.c", "int shared; hello() { puts(\"hello\"); }"),
        ("cpp/a.cc", "#include <cstdio>\nuint64_t requires; int main() throw(int) { puts(\"hello\"); }"),
        ("go/a.go", "package main\nconst text = \"hello\""),
        ("go/b.go", "package main\nimport \"fmt\"\nfunc main() { fmt.Println(text) }"),
        ("java/p/A.java", "package p;\npublic class A { static String text = \"hello\"; }"),
        (
            "java/p/B.java",
            "package p; class B { public static void main(String[] a) { System.out.println(A.text); } }",
        ),
        ("js/a.mjs", "console.log('hello')"),
        ("js/main.mjs", "import './a.mjs'"),
        ("py/a.py", "text = 'hello'"),
        ("py/main.py", "import a; print(a.text)"),
        ("rs/a.rs", "pub const TEXT: &str = \"hello\";"),
        ("rs/main.rs", "mod a; fn main() { println!(\"{}\", a::TEXT); }"),
    ];
    for (name, source) in files {
        work.write(name, source);
    }
    let ended = work.judge("c cpp go java js py rs --tests hello --cpu-time-limit 30s").await;
    assert!(ended.stdout.ends_with("7 of 7 as expected\n"), "{ended:?}");
    work.write("py/a.py", "print(");
    work.expect("py --tests hello", "compile_error").await;
}

async fn every_language_runs(work: &Workspace) {
    work.write("hello/1.in", "");
    work.write("hello/1.ans", "hello\n");
    for (extension, source) in HELLO {
        work.write(&format!("a-1.{extension}"), format!("\u{feff}{source}\n").replace('\n', "\r\n"));
        work.expect(&format!("a-1.{extension} --tests hello --cpu-time-limit 30s"), "accepted").await;
    }
}

async fn habits_get_their_verdicts(work: &Workspace) {
    for name in ["echo/1.in", "echo/1.ans"] {
        work.write(name, "é 1234567\n".repeat(200_000));
    }
    work.write("cat.sh", "cat");
    work.write("word.sh", "echo word");
    for section in fs::read_to_string(format!("{PROGRAMS}/habits.txt")).unwrap().split("\n== ").skip(1) {
        let (heading, source) = section.split_once('\n').unwrap();
        let words: Vec<_> = heading.splitn(3, ' ').collect();
        work.write(words[0], source);
        let line = format!("{} --tests echo --cpu-time-limit 30s", words[2].replace('@', words[0]));
        work.expect(&line, words[1]).await;
    }
    fs::remove_file(work.path("echo/1.ans")).unwrap();
    work.expect("word.sh --tests echo --checker parse.py", "wrong_answer").await;
}

/// Follows the guide.
async fn a_language_can_be_added(work: &Workspace) {
    let guide = include_str!("../../../../../docs/guides/judge-languages.md");
    let example = guide.split("```").find_map(|block| block.strip_prefix("toml")).unwrap();
    work.write("languages.toml", example);
    work.write("solution.rb", "puts 6 * 7");
    work.write("added/1.in", "");
    work.write("added/1.ans", "42");
    work.expect("solution.rb --tests added --languages-file languages.toml", "accepted").await;
}

async fn compile_errors_are_shown(work: &Workspace) {
    for (name, source, message) in [
        ("bad.c", "int main() { return missing; }", "undeclared"),
        ("bad.java", "  public class Other { int a = missing; }", "Other.java:1: error: cannot find symbol"),
        ("empty.java", "class Empty {}", "no class has the method"),
        ("zero.cpp", "#include </dev/zero>\n", "memory"),
    ] {
        work.write(name, source);
        let ended = work.judge(&format!("{name} --tests hello")).await;
        assert!(ended.code == Some(1) && ended.stdout.starts_with("compile_error"), "{ended:?}");
        assert!(ended.stderr.contains(message) || ended.stdout.contains(message), "{ended:?}");
    }
}

/// `garbage` allocates four times the limit, and keeps half of the limit alive.
async fn runtimes_follow_the_memory_limit(work: &Workspace) {
    work.write("one/1.in", "double 2\n");
    work.write("one/1.ans", "4\n");
    for (behavior, verdict, extensions) in [
        ("garbage", "accepted", "java js go"),
        ("deep", "accepted", "java js go cpp"),
        ("huge", "memory_limit", "java js go"),
        ("hungry", "memory_limit", "js"),
    ] {
        for extension in extensions.split(' ') {
            let name = solution(work, extension, behavior);
            work.expect(&format!("{name} --tests one --cpu-time-limit 30s"), verdict).await;
        }
    }
}

async fn pypy_runs_on_request(work: &Workspace) {
    work.write("name/1.in", "");
    work.write("name/1.ans", "pypy");
    work.write("name.py", "import sys; print(sys.implementation.name)");
    work.write("churn.py", "k = {}\nfor i in range(128000): k[i % 14000] = [0.5] * 1024\nprint('pypy')");
    work.write("syntax.py", "print(");
    for (solution, verdict) in [
        ("name.py", "wrong_answer"),
        ("name.py --language pypy", "accepted"),
        ("churn.py --language pypy", "accepted"),
        ("syntax.py --language pypy", "compile_error"),
    ] {
        work.expect(&format!("{solution} --tests name --cpu-time-limit 30s"), verdict).await;
    }
}

async fn an_input_may_have_100_mib(work: &Workspace) {
    work.write("large/1.in", "1234567\n".repeat((100 << 20) / 8));
    work.write("large/1.ans", "13107200 104857600");
    work.write("count.sh", "wc -lc");
    work.expect("count.sh --tests large --memory-limit 32MiB --cpu-time-limit 30s", "accepted").await;
}

async fn three_problems_get_all_verdicts(work: &Workspace) {
    for n in 1..=50 {
        work.write(&format!("double/{n}.in"), format!("double {n}\n"));
        work.write(&format!("double/{n}.out"), format!("{}\n", 2 * n));
    }
    for n in 1..=3 {
        work.write(&format!("split/0{n}"), format!("split {n}\n"));
        work.write(&format!("split/0{n}.a"), format!("0 {n}\n"));
        work.write(&format!("guess/{n}.in"), format!("guess {n}\n"));
    }
    std::os::unix::fs::symlink(PROGRAMS, work.path("jury")).unwrap();
    for (problem, count) in
        [("double", 50), ("split --checker jury/checker.c", 3), ("guess --interactor jury/interactor.py", 3)]
    {
        for extension in ["cpp", "py", "java", "go"] {
            for (behavior, verdict) in [
                ("correct", "accepted"),
                ("wrong", "wrong_answer"),
                ("slow", "time_limit"),
                ("hungry", "memory_limit"),
                ("crash", "runtime_error"),
            ] {
                let (name, cpu) =
                    (solution(work, extension, behavior), if behavior == "slow" { 1 } else { 20 });
                let line = format!(
                    "{name} --tests {problem} --cpu-time-limit {cpu}s --time-limit 1m --memory-limit 96MiB"
                );
                let report = work.expect(&line, verdict).await;
                let passed = if behavior == "correct" { count } else { 1 };
                assert_eq!(report["job"]["result"]["summary"]["accepted"], passed, "{line}: {report}");
            }
        }
    }
}
