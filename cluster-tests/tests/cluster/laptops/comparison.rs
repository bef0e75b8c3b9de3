//! The same commands give the same results on Linux and on Windows.

use std::fs::{self, File};
use std::process::Stdio;

use cluster_tests::LONG;
use cluster_tests::scripts::{python, run};
use serde_json::json;
use test_containerd::Archive;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::laptop::{Laptop, cluster};
use crate::builds::harness::BASE;
use crate::mcp::session::Session;

#[tokio::test]
#[ignore = "needs root, crun, Wine and a toolchain for Windows"]
async fn windows_gets_the_results_of_linux() {
    let (cluster, token) = cluster().await;
    for laptop in [Laptop::linux(&cluster, &token).await, Laptop::windows(&cluster, &token).await] {
        assert!(laptop.settings().join("sandkeeper/contexts.toml").is_file());
        commands(&laptop).await;
        copies(&laptop).await;
        forwarded_port(&laptop).await;
        images(&laptop).await;
        judge(&laptop).await;
        problem_package(&laptop).await;
        mcp(&laptop).await;
    }
    cluster.terminate_all().await;
}

async fn commands(laptop: &Laptop) {
    assert_eq!(laptop.succeed("logs web").await, "héllo\n");
    let script = r#"printf 'a "ü" \\\n'; echo failed >&2; exit 7"#;
    let printed = "a \"ü\" \\\n";
    let ended = laptop.run(&format!("exec web -- {script}")).await;
    assert_eq!((ended.code, &*ended.stdout, &*ended.stderr), (Some(7), printed, "failed\n"));
    // `run` prints the sandbox's log, which has both streams.
    let ended = laptop.run(&format!("run --image {BASE} -- {script}")).await;
    assert_eq!((ended.code, ended.stdout), (Some(7), format!("{printed}failed\n")));

    // No line break or Ctrl-Z may be translated.
    let bytes: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
    laptop.write("bytes", &bytes);
    let mut cat = Command::from(laptop.command("exec -i web -- cat"));
    let echoed = cat.stdin(File::open(laptop.work.join("bytes")).unwrap()).output();
    assert!(timeout(LONG, Box::pin(echoed)).await.unwrap().unwrap().stdout == bytes);

    laptop.succeed("exec web -- rm -rf /tmp/d; mkdir /tmp/d; touch /tmp/f").await;
    laptop.succeed("files mv web:/tmp/f web:/tmp/d").await;
    laptop.succeed("exec web -- test -f /tmp/d/f").await;
}

async fn copies(laptop: &Laptop) {
    laptop.write("site/deep/ü b.txt", "one\r\ntwo\n");
    laptop.succeed("exec web -- rm -rf /tmp/site /tmp/flat").await;
    laptop.succeed("cp .%site web:/tmp").await;
    laptop.succeed("cp site%deep%. web:/tmp/flat").await;
    let change = "cd /tmp/site; cmp deep/* ../flat/* && ln deep/* again && truncate -s 3M sparse && touch -d @1000000000 again";
    laptop.succeed(&format!("exec web -- {change} && chmod 444 sparse")).await;

    fs::create_dir(laptop.work.join("back")).unwrap();
    // The second copy replaces files, of which one is read-only.
    for line in
        ["cp web:/tmp/site back%", "cp web:/tmp/site back%", "cp web:/tmp/site/sparse back%site%sparse"]
    {
        laptop.succeed(line).await;
    }
    assert_eq!(laptop.read("back/site/deep/ü b.txt"), b"one\r\ntwo\n");
    assert_eq!(laptop.read("back/site/again"), b"one\r\ntwo\n");
    assert!(laptop.read("back/site/sparse") == vec![0; 3 << 20]);
    let modified = laptop.work.join("back/site/again").metadata().unwrap().modified().unwrap();
    assert_eq!(modified.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs(), 1_000_000_000);
    assert_eq!(fs::read_dir(laptop.work.join("back/site")).unwrap().count(), 3);
}

async fn forwarded_port(laptop: &Laptop) {
    let mut forward = Command::from(laptop.command("port-forward web :80"));
    let mut forward = forward.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(forward.stdout.take().unwrap()).lines();
    let line = timeout(LONG, lines.next_line()).await.unwrap().unwrap().unwrap();
    let mut connection = TcpStream::connect(line.split(' ').nth(1).unwrap()).await.unwrap();
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    timeout(LONG, connection.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.ends_with("\r\n\r\nserved\n"), "{response}");
}

async fn images(laptop: &Laptop) {
    laptop.write(
        "app/Dockerfile",
        format!("FROM {BASE}\r\nCOPY . \\\r\n  /app\r\nRUN cd /app; find . -type f | sort >/list\r\n"),
    );
    laptop.write("app/.dockerignore", "**/*.log\r\nsrc/private\r\n!src/private/keep\r\n");
    for name in ["src/main.c", "src/a.log", "src/private/key", "src/private/keep"] {
        laptop.write(&format!("app/{name}"), name);
    }
    laptop.succeed("image build --no-cache -t app .%app").await;
    let listed = laptop.succeed("run --image app -- cat /list /app/src/main.c").await;
    assert_eq!(listed, "./.dockerignore\n./Dockerfile\n./src/main.c\n./src/private/keep\nsrc/main.c");

    Archive::busybox().with_file("note", b"imported").named("imported").write(&laptop.work.join("in.tar"));
    laptop.succeed("image import in.tar").await;
    laptop.succeed("image export imported .%out.tar").await;
    laptop.succeed("image import out.tar --name again").await;
    assert_eq!(laptop.succeed("run --image again -- cat /note").await, "imported");
}

async fn judge(laptop: &Laptop) {
    laptop.write(
        "languages.toml",
        "[sh]\r\nextensions = ['ash']\r\nsource_file = 'a'\r\nrun = ['sh', 'a']\r\n",
    );
    laptop.write("solutions/double.ash", "read n\r\necho $((n * 2))\r\n");
    for (name, content) in
        [("small/1.in", "1\r\n"), ("small/1.ans", "2\r\n"), ("z/1.in", "2\n"), ("z/1.ans", "5\n")]
    {
        laptop.write(&format!("tests/{name}"), content);
    }
    let line =
        format!("judge solutions%double.ash --tests tests --languages-file languages.toml --image {BASE}");
    let ended = laptop.run(&line).await;
    assert_eq!(ended.code, Some(1), "{ended:#?}");
    for (test, verdict) in [("small/1", "accepted"), ("z/1", "wrong_answer")] {
        assert!(ended.stdout.lines().any(|line| line.contains(test) && line.contains(verdict)), "{ended:#?}");
    }
}

/// Uses the language of [`judge`].
async fn problem_package(laptop: &Laptop) {
    for (name, content) in [
        ("problem.yaml", "name: Double\r\n"),
        ("data/secret/1.in", "1\r\n"),
        ("data/secret/1.ans", "2\r\n"),
        ("submissions/accepted/a.ash", "echo 2\r\n"),
        ("submissions/wrong_answer/b.ash", "echo 3\r\n"),
    ] {
        laptop.write(&format!("double/{name}"), content);
    }
    let mut zip = std::process::Command::new(python());
    run(zip.args(["-m", "zipfile", "--create", "double.zip", "double"]).current_dir(&laptop.work));
    for package in [".%double%", "double.zip"] {
        let line = format!("judge --problem {package} --languages-file languages.toml --image {BASE}");
        let table = laptop.succeed(&line).await;
        assert!(table.contains("accepted/a.ash") && table.contains("wrong_answer/b.ash"), "{table}");
    }
}

async fn mcp(laptop: &Laptop) {
    let mut session = Session::with_command(laptop.command("mcp")).await;
    session.call("create_sandbox", json!({ "name": "work", "image": BASE })).await;
    let ran = session.call("run_command", json!({ "sandbox": "work", "command": "echo ü$((6 * 7))" })).await;
    assert_eq!(ran["stdout"], "ü42\n");
    session.call("terminate_sandbox", json!({ "sandbox": "work" })).await;
    session.close().await;
}
