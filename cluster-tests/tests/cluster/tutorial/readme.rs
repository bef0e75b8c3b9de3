//! Runs the `sh` blocks of the README against the test binary.
//!
//! Commands run as written, except those that [`adapt`] names. The example of the code interpreter downloads packages, so
//! it must equal the one in its guide, which `gateway::interpreter` runs.

use std::fs;

use super::commands::{BASE_PORT, Step, run, steps};
use super::repository;

/// The data directory of the README's cluster.
const DATA_DIR: &str = "/tmp/demo";

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap()
}

/// The commands that the test runs for one line of the README.
fn adapt(line: &str) -> String {
    let command = line.split_once(" # ").map_or(line, |(command, _comment)| command);
    let words: Vec<_> = command.split_whitespace().collect();
    match words[..] {
        ["cargo", "demo"] => {
            assert!(read(".cargo/config.toml").contains("demo = \"run -- dev --demo\""));
            format!("sandkeeper dev --demo --base-port {BASE_PORT}")
        }
        // This test is a part of the first command, and has its binary in PATH. `chaos` and `simulator` run the last.
        ["cargo", "test", "--workspace"]
        | ["export", "PATH=\"$PWD/target/debug:$PATH\""]
        | ["cargo", "run", "-p", "cluster-tests", "--bin", "campaign" | "simulate", "--", ..] => {
            "true".to_owned()
        }
        // The reader runs this in another terminal, on the default ports.
        ["sandkeeper", "dev", "--data-dir", DATA_DIR] => format!(
            "sandkeeper dev --data-dir \"$TMPDIR/demo\" --base-port {BASE_PORT} > dev.log 2>&1 &\n\
             until grep -qs '^Ready in' dev.log; do kill -0 $!; sleep 0.2; done\n\
             export SANDKEEPER_SERVERS=127.0.0.1:{BASE_PORT}"
        ),
        ["cargo", ..] | ["sandkeeper", "dev", ..] => {
            panic!("the test has no replacement for this command: {line}")
        }
        _ => line.replace(DATA_DIR, "\"$TMPDIR/demo\""),
    }
}

#[test]
fn the_readme_works_as_shown() {
    let (mut readme, guide) = (read("README.md"), read("docs/guides/code-interpreter.md"));
    for fence in ["```sh\n", "```python\n"] {
        let (code, _) = guide.split_once(fence).unwrap().1.split_once("```").unwrap();
        let block = format!("{fence}{code}```");
        assert!(readme.contains(&block), "the README lacks {block}");
        readme = readme.replace(&block, "");
    }
    let mut steps = steps(&readme);
    for Step { commands, .. } in &mut steps {
        *commands = commands.lines().map(|line| adapt(line) + "\n").collect();
    }
    let output = run(&steps).concat();
    // A job whose command fails still has a successful HTTP response.
    assert!(output.contains(r#""stdout":"5\n""#), "the job must print its sum:\n{output}");
}
